"""Runs the commands in README.md and docs/ exactly as written. tests/integration/routing/test_pages.py runs the pages
that need a proxy."""

import contextlib
import re

import pytest

from kvstore import client
from kvstore.client import sync
from kvstore.testing import running_member
from tests.support import python_examples
from tests.support.pages import MANUAL_PAGES, ROOT, path_of, run, run_readme, starts_kvstore
from tests.support.paths import section
from tests.support.programs import run_kvctl
from tools.code_blocks import blocks
from tools.launcher.certificates import Authority
from tools.launcher.cluster import running_cluster

PAGES_WITH_PROXIES = (
    "routes",
    "route-builtin",
    "route-dns",
    "route-envoy",
    "route-haproxy",
    "route-nginx",
    "route-traefik",
)
TESTED_ELSEWHERE = {
    **dict.fromkeys(("cluster", "deploy", "from-etcd", "python"), "test_paths.py"),
    "python-reference": "test_every_python_example_runs",
    "python-frameworks": "needs the frameworks: tests/system/python/test_frameworks.py",
    "containers": "needs a Docker engine: tests/system/containers/test_containers_docs.py",
    "installation": "test_installation",
    "disaster-recovery": "needs an S3 server: tests/integration/backup/test_disaster_recovery.py",
    "kvctl": "the reference has made-up names: tests/unit/cli/test_options.py",
}
PAGES = [
    path.stem
    for path in sorted(MANUAL_PAGES)
    if path.stem not in (*PAGES_WITH_PROXIES, *TESTED_ELSEWHERE)
    if any(block.is_runnable for block in blocks(path.read_text()))
]
# By page, the paths that are replaced before its commands run.
REPLACED = {
    "backup": {
        "/var/lib/kvstore/member.etcd": "restored",
        "/var/lib/kvstore-from-etcd": "migrated",
        "etcd-snapshot.db": "backup.db",
    }
}
# Patterns of output that differs in each run.
VARYING = (
    r'"(?:cluster_id|member_id|raft_term)":"[\d*]+"',
    r'"(?:since|host|answer)": "[^"]*"',
    r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}(?:Z|[+-]\d\d:\d\d)",
    r"(?<=TIME) +",  # the width of this column depends on the time zone
    r"[\d,]+ operations, \d+ elections",
    r"\| +[0-9a-f]+ \| +\d+ \| +\d+ \| +\d+ kB \|",
    r"(?<=\+)-+(?=\+)|(?<=\|) +| +(?=\|)",  # the width of a table depends on its contents
)


def test_readme(tmp_path):
    """Runs every command except the installation, because kvstore is already installed here."""
    run_readme(tmp_path)


def test_cluster_tutorial(tmp_path):
    """Unlike test_paths.py, this test needs no root."""
    run(path_of("cluster"), tmp_path)


def test_installation(tmp_path):
    """The image's section needs a Docker engine, so tests/system/containers/test_containers_docs.py runs it."""
    path = path_of("installation")
    text = (ROOT / path).read_text()
    assert run(path, tmp_path, only=text.replace(section(text, "Build and run the container image"), ""))


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_commands_print_what_the_page_shows(page, tmp_path):
    """A page that starts no member assumes a running cluster, with KVCTL_ENDPOINTS set as in
    docs/tutorials/cluster.md."""
    path = path_of(page)
    with contextlib.ExitStack() as stack:
        endpoints = () if starts_kvstore(path) else stack.enter_context(running_cluster(size=3)).endpoints
        run(path, tmp_path, varying=VARYING, replaced=REPLACED.get(page), endpoints=endpoints)


@pytest.mark.slow
@pytest.mark.parametrize("page", ["backup", pytest.param("recovery", marks=pytest.mark.deep)])
def test_commands_work_with_tls_and_users(page, tmp_path):
    """The TLS and user settings are environment variables, as in docs/how-to/tls.md and auth.md."""
    authority = Authority(tmp_path / "ca")
    flags = [*authority.issue("member").flags(), "--bcrypt-cost=4"]
    with running_cluster(size=3, flags=flags, prepare=lambda member: member.add_tls_port()) as cluster:
        for words in ("user add root:secret", "user grant-role root root", "auth enable"):
            assert run_kvctl(["--endpoints", cluster.endpoints[0], *words.split()])[0] == 0
        run(
            path_of(page),
            tmp_path,
            varying=VARYING,
            replaced=REPLACED.get(page),
            endpoints=[f"https://127.0.0.1:{member.tls_port}" for member in cluster.members],
            variables={"KVCTL_CACERT": str(authority.cert), "KVCTL_USER": "root:secret"},
        )


def test_every_command_on_a_page_is_in_a_block_that_is_run():
    for path in [ROOT / "README.md", *MANUAL_PAGES]:
        unfenced_commands = re.findall(
            r"\n\n    (?:\$|make|docker|curl|etcdctl|openssl|dig|python|pip|apt-get) .*", path.read_text()
        )
        assert not unfenced_commands or path.stem in ("README", *TESTED_ELSEWHERE), (
            f"{path}: put {unfenced_commands} in a ```sh block"
        )


@pytest.mark.slow
def test_every_python_example_runs():
    with running_member() as member:
        assert python_examples.run(ROOT / path_of("python-reference"), member.endpoint) > 10


def test_replacements_for_other_clients_calls_exist():
    """Every function in the last column of docs/reference/python-migration.md exists."""
    known_names = {
        name
        for kind in (sync.Client, sync.Leased, sync.Watch, sync.Group, sync.Barrier, sync.Counter, sync.View)
        for name in dir(kind)
    }
    known_names |= {*dir(sync.Queue), *dir(client), *dir(client.Compare), "Client"}
    rows = re.findall(
        r"^\| .* \| (.*) \|$", (ROOT / "docs/reference/python-migration.md").read_text(), re.MULTILINE
    )
    documented_names = {
        name for row in rows for name in re.findall(r"\b([a-z_]+)\(", " ".join(re.findall(r"`([^`]+)`", row)))
    }
    assert len(documented_names) > 30
    assert documented_names - known_names == set()
