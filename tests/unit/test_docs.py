"""The pages, headings and flags that the documentation refers to exist."""

import ast
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml

from kvstore.member.settings.flags import ALIASES
from kvstore.relay.command import FLAGS
from tests.support.fixtures.cli_options import parse
from tests.support.makefiles import makefile_text
from tests.support.pages import MANUAL_PAGES, path_of
from tools.code_blocks import Block, blocks
from tools.site import __main__ as site

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    path
    for pattern in ("*.md", "docs/**/*.md", "kvstore/**/*.md", "raft/*.md", "tests/**/*.md")
    for path in ROOT.glob(pattern)
)
INDEX = ROOT / "docs/README.md"
MANUAL = [*ROOT.glob("*.md"), INDEX, *MANUAL_PAGES]
FLAGS_OF_OTHER_PROGRAMS = {
    "--build": "the fleet benchmarks'",
    "--commit": "the operations walk's",
    "--enable-optimizations": "CPython's",
    "--etcd": "the benchmarks'",
    "--events": "the fleet benchmarks'",
    "--group-add": "Docker's",
    "--health-retries": "Docker's",
    "--internal": "Docker's",
    "--lazy-apps": "uWSGI's",
    "--network": "Docker's",
    "--no-build-isolation": "pip's",
    "--preload": "gunicorn's",
    "--providers": "Traefik's",
    "--py-call-uwsgi-fork-hooks": "uWSGI's",
    "--rm": "Docker's",
    "--set": "Helm's",
    "--time": "Docker's",
    "--userns": "Docker's",
}

OS_ERRORS = (
    "Address already in use",
    "Connection refused",
    "no space left on device",
    "disk quota exceeded",
    "read-only file system",
    "input/output error",
)


def anchors(page):
    """The anchors that GitHub gives to the headings of a page."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


def known_flags():
    """All flags of kvctl and kvstore, from the generated reference pages, and of `kvstore grpc-proxy start`."""
    rows = "\n".join((ROOT / "docs/generated" / name).read_text() for name in ("kvctl.md", "kvstore.md"))
    first_cells = re.findall(r"^\| (`-[^|]*)", rows, re.MULTILINE)
    return {
        *re.findall(r"`(--[a-z0-9-]+)", " ".join(first_cells)),
        *(f"--{name}" for name in (*ALIASES, *FLAGS)),
    }


def source():
    """The product's source, with string literals joined that span several lines."""
    text = "\n".join(path.read_text() for path in (ROOT / "kvstore").rglob("*.py"))
    joined = re.sub(r'"\s*\n\s*f?"', "", text)
    return re.sub(r"\\([\"'])", r"\1", joined)


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_link_and_every_file_that_is_named_exists(page):
    named = re.findall(r"`((?:benchmarks|deploy|docs|kvstore|proto|raft|tests)/[\w./-]*)`", page.read_text())
    if page.name != "CHANGELOG.md":  # It also names what was removed.
        assert [file for file in named if not (ROOT / file).exists()] == []
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        name, _, anchor = target.partition("#")
        if "://" in name:
            continue
        linked = page.parent / name if name else page
        assert linked.exists(), target
        assert not anchor or anchor in anchors(linked), target


@pytest.mark.parametrize("page", MANUAL, ids=lambda path: path.name)
def test_every_table_column_has_a_label_and_no_link_shows_a_file_name(page):
    text = page.read_text()
    headers = re.findall(r"^(\|.*\|)\n\| ?---", text, re.MULTILINE)
    assert [header for header in headers if re.search(r"\| *\|", header)] == []
    assert re.findall(r"\[[\w/.-]+\.md\]\(", text) == []


def test_a_block_in_a_numbered_step_is_read_with_its_output():
    page = (
        "1. Write:\n\n    ```sh\n    a\n\n    kvctl b \\\n      c\n    ```\n\n    ```text\n    OK\n    ```\n"
    )
    assert blocks(page) == [Block("sh", "", "a\n\nkvctl b \\\n  c\n", "OK\n")]


def test_the_site_has_every_page(tmp_path):
    site.main(tmp_path)
    assert (tmp_path / "site-pages/source/kvstore/member/api/services/kv.py.md").exists(), (
        "a linked source file has no page"
    )


def test_the_readme_leads_to_an_index_of_every_page():
    assert "](docs/README.md)" in (ROOT / "README.md").read_text()
    listed = {INDEX.parent / link for link in re.findall(r"\]\(([^)\s#]+\.md)", INDEX.read_text())}
    assert set(MANUAL_PAGES) - listed == set()


@pytest.mark.parametrize(
    "file",
    [
        "pyproject.toml",
        "tools/site/zensical.toml",
        "deploy/debian/build",
        "deploy/helm/kvstore/Chart.yaml",
        "kvstore/member/settings/help.py",
    ],
)
def test_the_description_is_the_first_sentence_of_the_readme(file):
    sentence = re.search(r"^kvstore .*?\.", (ROOT / "README.md").read_text(), re.MULTILINE)[0]
    assert sentence in " ".join((ROOT / file).read_text().split())


def test_a_release_publishes_only_its_own_section_of_the_changelog(tmp_path):
    steps = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]["release"]["steps"]
    (command,) = [step["run"] for step in steps if step.get("name") == "notes"]
    (tmp_path / "build").mkdir()
    (tmp_path / "CHANGELOG.md").write_text("## 1.2.10\nlater\n## 1.2.1\nnew\n### Fixed\n## 1.2.0\nold\n")
    subprocess.run(["sh", "-c", f"GITHUB_REF_NAME=v1.2.1; {command}"], cwd=tmp_path, check=True)
    assert (tmp_path / "build/notes.md").read_text() == "new\n### Fixed\n"


def test_every_flag_exists():
    known = {*known_flags(), *FLAGS_OF_OTHER_PROGRAMS, "--help", "--version"}
    for page in set(MANUAL) - {ROOT / "CHANGELOG.md"}:  # The changelog also names what was removed.
        unknown = set(re.findall(r"`(--[a-z][a-z0-9-]+)(?![\w-])", page.read_text())) - known
        assert not unknown, (
            f"{page.name}: neither kvstore nor kvctl has {unknown}; "
            "add other programs' flags to FLAGS_OF_OTHER_PROGRAMS"
        )


def test_kvctl_has_each_counterpart_of_consuls_commands():
    commands = re.findall(r"`(kvctl [^`]+)`", (ROOT / "docs/how-to/from-consul.md").read_text())
    assert len(commands) > 20
    for command in commands:
        if command != "kvctl announce":  # the program, not a command
            parse(shlex.split(command))


@pytest.mark.parametrize("page", ["recovery", "troubleshooting"])
def test_messages_are_quoted_as_the_product_prints_them(page):
    """Messages are in the first column of a table. The test compares the parts between "…", numbers and addresses."""
    product_source = source()
    cells = re.findall(r"^\| (.*?) \| ", (ROOT / path_of(page)).read_text(), re.MULTILINE)
    assert cells
    for message in re.findall(r"`([^`]+)`", "\n".join(cells)):
        for piece in re.split(r"…|\b\d\S*", message):
            text = re.sub(r"^(etcdserver|kvstore): ", "", piece.strip(" ():"))
            assert text in product_source or text in OS_ERRORS, message


def test_the_architecture_page_names_every_package_and_only_existing_functions():
    text = (ROOT / "docs/development/architecture.md").read_text()
    packages = {f"`kvstore/{path.parent.name}/`" for path in (ROOT / "kvstore").glob("*/__init__.py")}
    assert {package for package in packages if package not in text} == set()
    steps = re.findall(r"\[`([\w.]+)`\]\(\.\./\.\./([\w/]+\.py)\)", text)
    assert len(steps) > 20
    assert [(name, path) for name, path in steps if name not in defined_in(ROOT / path)] == []


def defined_in(path):
    """Returns the names of the functions, classes and methods that a file defines."""
    names = set()
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.ClassDef):
            names |= {f"{node.name}.{method.name}" for method in node.body if hasattr(method, "name")}
        names.add(getattr(node, "name", ""))
    return names


def test_every_make_target_has_a_rule():
    """make says "Nothing to be done" for a .PHONY target without a rule, and succeeds."""
    text = makefile_text().replace("\\\n", " ")
    rules = set(re.findall(r"^([a-z][\w-]*):(?!=)", text, re.MULTILINE))
    (parts,) = re.findall(r"^VERIFY := (.*)", text, re.MULTILINE)
    (phony,) = re.findall(r"^\.PHONY: (.*)", text, re.MULTILINE)
    listed = {*(f"verify-{part}" for part in parts.split()), *re.findall(r"(?<!\S)[a-z][\w-]*(?!\S)", phony)}
    assert listed - rules == set()
    for page in MANUAL:
        text = page.read_text()
        commands = re.findall(r"`make ([^`]+)`", text)
        commands += re.findall(r"^(?: {4})?make (\S+)", text, re.MULTILINE)
        named = {word for words in commands for word in re.findall(r"(?<!\S)[a-z][\w-]*(?!\S)", words)}
        assert named - rules == set(), page.name
