"""The comparison selects the right tests, reports a changed result, and accepts only documented differences."""

import pytest

from tests.compat.previous import old_tests
from tests.compat.previous.__main__ import INTENDED, report
from tests.compat.previous.builds import ROOT, Build
from tools.launcher.programs import BIN

TESTS = """
import pytest
from kvstore import client
from kvstore.internal import DETAIL

@pytest.fixture
def detail(): return DETAIL
def test_unchanged(): assert client.RESULT
def test_changed(): assert client.RESULT == 1
def test_broken(): assert client.RESULT == 3
def test_internal_name(): assert DETAIL
def test_internal_fixture(detail): assert detail
def test_private_attribute(): assert client._cache
def test_patch(monkeypatch): monkeypatch.setattr("kvstore.internal.DETAIL", 2)
"""


def build(tree, files):
    for name, text in (dict.fromkeys(["pytest.ini", "kvstore/__init__.py", "raft/x.py"], "") | files).items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
    return Build(tree, BIN)


@pytest.mark.deep
def test_a_changed_result_is_reported_and_a_changed_internal_is_not(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_ADDOPTS", "--disable-plugin-autoload -p xdist")  # other plugins load slowly
    file = "tests/unit/client/test_a.py"
    product = {"kvstore/client.py": "RESULT = _cache = 1", "kvstore/internal.py": "DETAIL = 1"}
    old = build(tmp_path / "old", {file: TESTS, **product})
    new = build(tmp_path / "new", {"kvstore/client.py": "RESULT = 2"})
    names = [name for name, _ in old_tests.compare(old, new, "client", 1, tmp_path)]
    assert names == [f"{file}::test_changed", f"not-compared/{file}::test_broken"]


def test_a_difference_is_intended_only_up_to_its_release(monkeypatch):
    monkeypatch.setitem(INTENDED, "040c5237", {"A row.": ["listed/*"]})
    assert [report([("listed/a", "")], release) for release in ("83926786", "040c5237", "HEAD")] == [0, 0, 1]
    assert report([("listed/a", ""), ("other", "")], "040c5237") == 1


def test_every_intended_difference_quotes_the_changelog():
    text = "".join((ROOT / page).read_text() for page in ("CHANGELOG.md", "CHANGELOG-OLDER.md"))
    quotations = [quotation for listed in INTENDED.values() for quotation in listed]
    assert [quotation for quotation in quotations if quotation not in text] == []
