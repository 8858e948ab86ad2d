"""The Store contract for directories and buckets, and the removal of secrets from archive URLs."""

import errno
import os
import random
import shutil
import string
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest

from kvstore.member.archive import s3
from kvstore.member.archive.stores import NotFound, StoreFailed, open_store, redacted
from tests.support.buckets import fake_credentials
from tests.support.depth import scaled
from tests.support.fake_s3 import FakeS3

HISTORY = "9f3c2a7be01d4c55"
PATH = f"{HISTORY}/file"


@pytest.fixture
def root(tmp_path):
    (tmp_path / "archive").mkdir()
    return tmp_path / "archive"


@pytest.fixture
def directory_store(root):
    return open_store(root.as_uri())


@pytest.fixture(params=["directory", "bucket"])
def store(request, root, directory_store, monkeypatch):
    if request.param == "directory":
        yield directory_store
        assert not list(root.rglob("*.part"))
    else:
        monkeypatch.setattr(s3, "PART_BYTES", 1000)
        with fake_credentials(), FakeS3() as server:
            yield open_store(server.url)
            assert not server.uploads


def read(store, path):
    with store.open(path) as file:
        return file.read()


def test_a_listing_during_a_merge_has_the_merged_file(tmp_path, monkeypatch):
    (tmp_path / "h").mkdir()
    (tmp_path / "h" / "input").touch()

    def list_then_merge(path, listdir=os.listdir):
        names = listdir(path)
        if "input" in names:
            (tmp_path / "h" / "input").rename(tmp_path / "h" / "merged")
        return names

    monkeypatch.setattr(os, "listdir", list_then_merge)
    assert open_store(f"file://{tmp_path}").list("h") == [("h/merged", 0)]


def test_files_are_written_listed_replaced_and_deleted(store):
    assert store.list() == store.list("a") == []
    for path, parts in [("a/1", [b"old"]), ("a/1", [b"x", b"", b"y"]), ("ab/2", [])]:
        store.write(path, iter(parts))
    assert sorted(store.list()) == [("a/1", 2), ("ab/2", 0)]
    assert store.list("a") == [("a/1", 2)]
    assert (read(store, "a/1"), read(store, "ab/2")) == (b"xy", b"")
    store.delete("a/1")
    store.delete("a/1")
    with pytest.raises(NotFound, match="a/1"):
        read(store, "a/1")
    store.write("a/3", [b"z"])
    assert store.list("a") == [("a/3", 1)]


@pytest.mark.parametrize("size", [0, 10, 5000])
@pytest.mark.parametrize(
    "problem", [FileNotFoundError(2, "gone"), ValueError(), NotFound("x"), KeyboardInterrupt()]
)
def test_exceptions_of_the_caller_propagate_unchanged(store, size, problem):
    def parts():
        yield bytes(size)
        raise problem

    store.write(PATH, [b"old"])
    with pytest.raises(type(problem)) as writing:
        store.write(PATH, parts())
    with pytest.raises(type(problem)) as reading, store.open(PATH):
        raise problem
    assert writing.value is reading.value is problem
    assert (store.list(), read(store, PATH)) == ([(PATH, 3)], b"old")


def test_concurrent_writers_do_not_share_a_temporary_file(directory_store):
    def parts():
        yield b"first "
        assert directory_store.list() == []
        directory_store.write(PATH, [b"another writer"])
        yield b"writer"

    directory_store.write(PATH, parts())
    assert read(directory_store, PATH) == b"first writer"


def test_only_old_temporary_files_of_kvstore_are_removed(root, directory_store):
    kvstore_names = ["00000000000003e8-4a1-19b.base.4711.part", "x.heartbeat.kvstore-0123456789abcdef.part"]
    foreign = ["dump.sql.part", "dump.sql.1.part", "db.log.1.part", "1.log.2.part"]
    recent = "y.log.kvstore-0123456789abcdef.part"
    directory = root / HISTORY
    directory.mkdir()
    for name in kvstore_names + foreign:
        (directory / name).touch()
        os.utime(directory / name, (0, 0))
    (directory / recent).touch()
    assert sorted(directory_store.list()) == sorted((f"{HISTORY}/{name}", 0) for name in foreign)
    assert sorted(os.listdir(directory)) == sorted([*kvstore_names, *foreign, recent])
    directory_store.remove_unfinished(HISTORY)
    assert sorted(os.listdir(directory)) == sorted([*foreign, recent])


def test_foreign_content_is_skipped_but_an_unreadable_history_is_an_error(root, directory_store, monkeypatch):
    directory_store.write(PATH, [b"x"])
    (root / "lost+found").mkdir()
    (root / HISTORY / "deep").mkdir()
    for directory in (root, root / HISTORY):
        (directory / "loop").symlink_to("loop")
        (directory / "broken").symlink_to("missing")
    os.mkfifo(root / "pipe")
    (root / "README").touch()
    unreadable, listdir = {"lost+found"}, os.listdir

    def restricted(path):  # simulated, because file modes do not restrict root
        if os.path.basename(path) in unreadable:
            raise PermissionError(errno.EACCES, "Permission denied")
        return listdir(path)

    monkeypatch.setattr(os, "listdir", restricted)
    assert directory_store.list() == [(PATH, 1)]
    unreadable.add(HISTORY)
    with pytest.raises(StoreFailed, match=f"{HISTORY}: Permission denied"):
        directory_store.list()


def test_a_missing_history_is_created_again_but_a_missing_root_is_not(root, directory_store):
    directory_store.write(PATH, [b"x"])
    shutil.rmtree(root / HISTORY)
    directory_store.write(PATH, [b"x"])
    shutil.rmtree(root)
    for action in (
        directory_store.list,
        lambda: directory_store.list(HISTORY),
        lambda: directory_store.write(PATH, []),
        lambda: directory_store.delete(PATH),
        lambda: read(directory_store, PATH),
    ):
        with pytest.raises(StoreFailed, match="is its disk mounted") as raised:
            action()
        assert not isinstance(raised.value, NotFound)
    root.mkdir()
    directory_store.write(PATH, [b"x"])


@pytest.mark.parametrize(
    "url",
    [
        "",
        "file:///backup/a:b@c",
        "s3://backup/a@b",
        "s3://b/kv?endpoint=http%3A%2F%2F127.0.0.1:9000&region=eu-west-1",
    ],
)
def test_a_url_without_secrets_is_shown_unchanged(url):
    assert redacted(url) == url


@pytest.mark.parametrize(
    "form",
    [
        "s3://b/kv?access_key_id=id&secret_access_key={}&region=x",
        "s3://b/kv?AWS_SESSION_TOKEN={}",
        "s3://b?secert={}",
        "s3://b/kv#{}",
        "s3://id:{}@b/kv",
        "s3://b/kv?endpoint=https://id:{}@host",
        "s3://b/kv?endpoint=id:{}@host",
        "s3://b/kv&token={}",
        "s4://[b?token={}",
    ],
)
def test_no_part_of_a_secret_is_shown(form):
    rng = random.Random(form)
    for _ in range(scaled(50)):
        words = ["".join(rng.choices(string.ascii_uppercase, k=8)) for _ in range(3)]
        secret = "".join(word + rng.choice(["/", "+", ":", "@", ""]) for word in words) + rng.choice(
            ["", "=="]
        )
        for spelling in (secret, quote(secret, safe="")):
            redacted_url = redacted(form.format(spelling))
            assert not any(word in redacted_url for word in words), redacted_url


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ["--archive-url", "s4://b/kv?secret_access_key=hunter2"],
        ["--archive-url", "s3://id:hunter2/x@b/kv"],
        ["---archive-url=s3://b/kv?token=hunter2"],
        ["s3://b/kv?token=hunter2"],
    ],
)
def test_a_rejected_command_line_is_reported_without_secrets(arguments, tmp_path):
    command = [Path(sys.executable).with_name("kvstore"), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=30, check=False)
    assert result.returncode and "xxxxx" in result.stderr
    assert "hunter2" not in result.stdout + result.stderr
