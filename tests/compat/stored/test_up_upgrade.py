"""The hosts of a managed cluster that any release has founded start with this version. Those of the last release are
also upgraded one at a time under writes, and downgraded."""

import json
import subprocess
import sys
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvstore.client.sync import Client
from kvstore.version import VERSION
from tests.compat.last_release import LAST_RELEASE, LAST_VERSION
from tests.compat.released.secure_cluster import ROOT, Installation, export
from tests.compat.stored.make_up_founded import ARCHIVE, mount_archive
from tests.compat.stored.up_hosts import UpHost, join, write_until
from tools.launcher.hosts import OWN_NAMESPACES, make_bridge, require_namespaces
from tools.launcher.waiting import wait_for

RELEASES = ("040c5237", "02b32844", "60ddc0de", "a7f2c0cd", "70925d2f", "c95bbdfa", "41cb928f")
"""The commits of 0.3.0 to 0.9.0."""


def run_isolated(check, directory, release):
    require_namespaces()
    command = [*OWN_NAMESPACES, sys.executable, "-m", __name__, check.__name__, directory, release]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.deep
@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", RELEASES)
def test_the_hosts_of_every_release_start(tmp_path, release):
    run_isolated(check_start, tmp_path, release)


@pytest.mark.deep
@pytest.mark.timeout(600)
def test_hosts_of_both_versions_work_together(tmp_path):
    run_isolated(check_mixture, tmp_path, LAST_RELEASE)


def restart(host, installation, token=""):
    assert host.up.stop() == 0
    host.installation = installation
    if token:
        join(host, token)
    else:
        host.start()
        host.wait_ready()


def hosts_seen_by(host, field):
    return {row["name"]: row[field] for row in json.loads(host.kvctl("host", "list", "-wjson"))}


def are_only_outdated(observer, old_hosts):
    """Returns whether no host has a problem, except that `old_hosts` run an older release."""
    details = {name: detail for name, detail in hosts_seen_by(observer, "detail").items() if detail}
    return details == {host.name: f"a member host runs {VERSION}" for host in old_hosts}


def remove_and_rejoin(host, administrator, member_address):
    """Removes a host, and lets it join again through one member, which must tell it that its ID was removed."""
    old_id = hosts_seen_by(administrator, "id")[host.name]
    administrator.kvctl("host", "remove", host.name)
    restart(host, host.installation, administrator.kvctl("host", "token", f"--seed={member_address}"))
    wait_for(lambda: hosts_seen_by(administrator, "id").get(host.name, old_id) != old_id, host.up.log_tail)


def start_hosts(installation, release):
    """Starts the stored hosts of a release. Returns them, and what they are expected to contain."""
    directory = installation.directory
    make_bridge()
    with tarfile.open(Path(__file__).with_name(f"up-{release}") / "4-host.tar.xz") as packed:
        packed.extractall(directory)
    mount_archive(directory)
    expected = json.loads((directory / "expected.json").read_text())
    hosts = [UpHost(installation, number) for number in range(1, 5)]
    for host in hosts:
        host.start()
    for host in hosts:
        host.wait_ready()
    assert hosts_seen_by(hosts[0], "id") == expected["hosts"]
    return hosts, expected


def check_start(directory, release):
    (first, *_), expected = start_hosts(installation := Installation(ROOT, directory), release)
    assert json.loads(first.kvctl("get", "app/", "--prefix", "-wjson"))["kvs"] == expected["keys"]
    with Client(first.endpoints(), certs_dir=first.directory / "certs/clients/shop") as client:
        client.put("app/new", "")
    join(late := UpHost(installation, 6), expected["token"])
    first.kvctl("certs", "revoke", "shop")
    first.kvctl("certs", "rotate-ca")
    wait_for(lambda: set(hosts_seen_by(first, "condition").values()) == {"ok"}, late.up.log_tail)
    first.kvctl("archive", "verify", f"file://{ARCHIVE}", "--archive-key-file=cluster.secret", "--restore")


def check_mixture(directory, release):
    old, new = Installation(export(release, directory / "release"), directory), Installation(ROOT, directory)
    (first, second, third, plain), expected = start_hosts(old, release)
    done, shop = threading.Event(), first.directory / "certs/clients/shop"
    with Client(first.endpoints(), certs_dir=shop) as client, ThreadPoolExecutor() as pool:
        writer = pool.submit(write_until, done, client, b"app/written/")
        try:
            restart(second, new)
            remove_and_rejoin(plain, second, second.address)
            restart(plain, new)
            remove_and_rejoin(plain, first, first.address)
            join(late := UpHost(new, 6), expected["token"])
            second.kvctl("host", "settings", "--archive-retention=0")
            second.kvctl("certs", "rotate-ca", "start")
            outdated = [] if LAST_VERSION == VERSION else [first, third]
            wait_for(lambda: are_only_outdated(first, outdated), first.up.log_tail)
            for host in (third, first):
                restart(host, new)
        finally:
            done.set()
        stored = {kv.key for kv in client.get("app/", prefix=True).kvs}
        assert writer.result() and writer.result() <= stored
    assert json.loads(first.kvctl("get", "app/0", "app/9", "-wjson"))["kvs"] == expected["keys"]
    first.kvctl("certs", "revoke", "shop")
    first.kvctl("certs", "rotate-ca")
    wait_for(lambda: set(hosts_seen_by(third, "condition").values()) == {"ok"}, late.up.log_tail)
    first.kvctl("archive", "verify", f"file://{ARCHIVE}", "--archive-key-file=cluster.secret", "--restore")

    for host in (late, plain, third, second, first):
        restart(host, old)
    wait_for(lambda: set(hosts_seen_by(first, "condition").values()) == {"ok"}, first.up.log_tail)
    assert json.loads(first.kvctl("get", "app/0", "app/9", "-wjson"))["kvs"] == expected["keys"]
    first.kvctl("archive", "verify", f"file://{ARCHIVE}", "--archive-key-file=cluster.secret", "--restore")


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), sys.argv[3])
