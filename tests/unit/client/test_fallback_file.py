"""The fallback file holds the newest valid snapshot, and no state of that file is fatal."""

import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from kvstore.client import Decoded, KeyValue, ViewSnapshot
from kvstore.client.recipes import _fallback_file
from kvstore.client.recipes._fallback_file import FallbackFile


@dataclass
class Settings:
    size: int = 1
    limit: int = 1


def snapshot(revision, read_ns=(1, 2), **values):
    entries = {f"c/{key}": KeyValue(f"c/{key}".encode(), value) for key, value in values.items()}
    result = ViewSnapshot(revision, revision, entries)
    result._listed_ns, result._received_ns = read_ns
    return result


def new_worker(path, current):
    return Decoded(Settings, "c/", lambda: current, tuple, list, fallback_file=path)


@pytest.mark.parametrize("seed", range(5))
def test_concurrent_writers_leave_the_newest_snapshot(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(_fallback_file, "LOCK_ATTEMPTS", 3000)
    path, revisions = tmp_path / "file", random.Random(seed).sample(range(1, 100), 8)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda revision: FallbackFile(path, "c/").save(snapshot(revision)), revisions))
    assert FallbackFile(path, "c/").load().revision == max(revisions)
    assert path.stat().st_mode & 0o777 == 0o600


def test_snapshot_of_a_replaced_store_is_newer_despite_its_revision(tmp_path):
    file = FallbackFile(tmp_path / "file", "c/")
    for written in (snapshot(90), snapshot(2, read_ns=(3, 4)), snapshot(91)):
        file.save(written)
    assert file.load().revision == 2


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"[]", b'{"version": 2}', b'{"version": 1, "prefix": "c/"}']
)
def test_corrupt_file_is_ignored_and_replaced(tmp_path, content):
    path = tmp_path / "file"
    path.write_bytes(content)
    assert new_worker(path, snapshot(0)).get() == Settings()
    assert new_worker(path, snapshot(2, size=b"5")).get() == Settings(5)
    assert new_worker(path, snapshot(3, size=b"6o")).get() == Settings(5)


def test_unwritable_file_is_logged_once(tmp_path, caplog):
    settings = new_worker(tmp_path / "missing/file", snapshot(2, size=b"5"))
    assert settings.get() == settings.get() == Settings(5)
    assert caplog.text.count("cannot write") == 1


def test_an_invalid_value_without_a_file_is_not_replaced_by_its_default(tmp_path):
    settings = new_worker(tmp_path / "file", snapshot(2, limit=b"7", size=b"6o"))
    with pytest.raises(ValueError, match="size"):
        settings.get()
    assert not (tmp_path / "file").exists()


@pytest.mark.parametrize("seed", range(20))
def test_after_a_start_without_the_store_no_stored_value_returns_to_its_default(tmp_path, seed):
    rng, states = random.Random(seed), [snapshot(0)]
    settings = Decoded(Settings, "c/", lambda: states[-1], tuple, list, fallback_file=tmp_path / "file")
    assert settings.get() == Settings()
    states.append(snapshot(1, limit=b"7", size=b"6o"))
    assert settings.get() == Settings(limit=7)
    for revision in range(2, 8):
        before = settings.get()
        size, limit = (rng.choice([b"typo", b"%d" % revision]) for _ in range(2))
        states.append(snapshot(revision, size=size, limit=limit))
        after = settings.get()
        assert after.limit != 1 and (after.size != 1 or before.size == 1)
        assert (settings.error is None) == (b"typo" not in (size, limit))


def test_an_unknown_key_is_logged_once_while_it_exists(caplog):
    current = [snapshot(1)]
    settings = Decoded(Settings, "c/", lambda: current[-1], tuple, list)
    counts = []
    for values in ({"szie": b"secret"}, {"szie": b"secret2", "size": b"x"}, {}, {"szie": b"secret"}):
        current.append(snapshot(len(current) + 1, **values))
        assert settings.get() == Settings()
        counts.append(caplog.text.count("ignoring the key 'c/szie': Settings has no such setting"))
    assert counts == [1, 1, 1, 2]
    assert "secret" not in caplog.text


def test_warnings_quote_neither_an_invalid_value_nor_a_corrupt_file(tmp_path, caplog):
    (tmp_path / "file").write_bytes(b'{"entries": "hunter2\xff"}')
    with pytest.raises(ValueError, match="size"):
        new_worker(tmp_path / "file", snapshot(2, size=b"hunter2")).get()
    assert "invalid value for size: expected int" in caplog.text
    assert "ignoring the fallback file" in caplog.text
    assert "hunter2" not in caplog.text
