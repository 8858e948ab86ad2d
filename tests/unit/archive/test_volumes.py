"""An archive is written if its own volume is mounted, and only then, whatever the state of other volumes."""

import inspect
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.cli.commands import up
from kvstore.cli.failures import CommandFailed
from kvstore.member.archive import stores, volumes
from kvstore.member.server.startup.data_directory import open_directory
from kvstore.member.settings.data_dir import DataDirError


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a function that sets fstab and the mounts. Each entry is PATH for a disk, or PATH:bind."""

    def table(entries):
        pairs = (entry.partition(":")[::2] for entry in entries.split())
        return "/dev/a / ext4 rw\n" + "".join(f"x {tmp_path}/{at} auto rw,{kind} 0 0\n" for at, kind in pairs)

    def configure(listed, mounted):
        (tmp_path / "fstab").write_text(table(listed))
        (tmp_path / "mounts").write_text(table(mounted))
        disks = {Path("/"), *(tmp_path / entry for entry in mounted.split())}
        monkeypatch.setattr(os.path, "ismount", disks.__contains__)

    (tmp_path / "mnt/backup").mkdir(parents=True)
    for name, target in {"link": "mnt/../mnt", "absolute": tmp_path / "link/backup", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)
    monkeypatch.setattr(volumes, "_MOUNTS", str(tmp_path / "mounts"))
    monkeypatch.setattr(volumes.require_mounted, "__defaults__", (str(tmp_path / "fstab"),))
    return configure


@pytest.mark.parametrize("path", ["mnt/backup/kv", "absolute/kv"])
@pytest.mark.parametrize(
    ("listed", "insufficient", "sufficient"),
    [
        ("mnt mnt/backup", "mnt", "mnt/backup"),
        ("mnt", "", "mnt/backup"),
        ("mnt mnt/backup/:bind", "mnt", "mnt/backup:bind"),
        ("link/backup loop mnt/back", "", "mnt/backup"),
        ("absolute:rbind", "", "mnt/backup:bind"),
        (r"mnt/b\141ckup", "", "mnt/backup"),
        ("mnt/backup", "mnt/backup:bind mnt/backup/kv:bind", "mnt/backup"),  # as with ReadWritePaths=
    ],
)
def test_archive_needs_only_its_own_volume(host, tmp_path, path, listed, insufficient, sufficient):
    host(listed, insufficient)
    with pytest.raises(OSError, match="is not mounted"):
        volumes.create_root(str(tmp_path / path))
    assert not os.listdir(tmp_path / "mnt/backup")
    host(listed, sufficient)
    volumes.create_root(str(tmp_path / path))
    assert os.listdir(tmp_path / "mnt/backup") == ["kv"]


def test_unrelated_mounts_are_not_accessed(host, tmp_path, monkeypatch):
    host("mnt/hung mnt/hung/below link/hung/other mnt/backup", "mnt/hung mnt/backup")
    accessed = []

    def recording(function):
        return lambda path, **options: accessed.append(Path(path).name) or function(path, **options)

    with monkeypatch.context() as patch:
        for name in ("stat", "lstat", "readlink"):
            patch.setattr(os, name, recording(getattr(os, name)))
        volumes.require_mounted(str(tmp_path / "mnt/backup/kv"))
    assert "link" in accessed and not {"hung", "below", "other"} & set(accessed)


@pytest.mark.parametrize("remedy", ["mount", "mkdir"])
def test_only_the_host_unit_waits_for_an_unlisted_volume(host, tmp_path, monkeypatch, remedy):
    root, record = tmp_path / "mnt/backup/kv", tmp_path / "record"
    remedies = [root.mkdir if remedy == "mkdir" else lambda: host("", "mnt/backup")]
    host("", "")
    monkeypatch.setattr(volumes, "time", SimpleNamespace(sleep=lambda seconds: remedies.pop()()))
    stores.create_folder(f"file://{tmp_path}/standalone", str(record))
    assert remedies and (tmp_path / "standalone").is_dir()
    monkeypatch.setenv("_KVSTORE_REQUIRE_VOLUMES", "1")
    stores.create_folder(f"file://{root}", str(record))
    assert not remedies and root.is_dir() and record.read_text() == f"file://{root}"


def test_host_unit_creates_no_log_under_a_missing_volume(host, tmp_path, monkeypatch):
    def start(name):
        return open_directory(
            SimpleNamespace(data_dir=str(tmp_path / name), wal_dir=str(log), dry_run=False), None
        )

    log = tmp_path / "mnt/wal"
    monkeypatch.setenv(volumes.REQUIRE_VOLUMES, "1")
    host("mnt", "")
    with pytest.raises(DataDirError, match="is not mounted"):
        start("first")
    assert not log.exists()
    host("mnt", "mnt")
    data, _ = start("second")
    assert Path(data.wal).resolve() == log


@pytest.mark.parametrize("mounted", ["", "mnt"])
def test_host_unit_founds_no_cluster_under_a_missing_volume(host, tmp_path, monkeypatch, mounted):
    path = str(tmp_path / "mnt/backup/kv")
    monkeypatch.setenv(volumes.REQUIRE_VOLUMES, "1")
    monkeypatch.setattr(up, "_prepare", lambda *_: pytest.fail("the host has started"))
    host("", "mnt")
    volumes.require_volume(path)
    monkeypatch.setattr(volumes, "_SYSTEM_PARTITIONS", {tmp_path / "mnt"})
    host("", mounted)
    with pytest.raises(CommandFailed, match="mount its volume"):
        inspect.unwrap(up.up.callback)(None, path=path, proxy_flags=())
    host("", "mnt/backup")
    volumes.require_volume(path)
