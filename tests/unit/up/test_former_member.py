"""A former member keeps only what no other host has, says so, and leaves its log disk to the next member."""

import contextlib
import functools
import itertools
import os
import shutil
import subprocess
import tarfile
import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.member.settings.data_dir import DataDir, link_log
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed import former_member, settings

SEGMENTS = {f"{number:016x}.wal": f"segment {number}" for number in (1, 2)}


class Killed(BaseException):
    pass


@contextlib.contextmanager
def killed_at(step):
    """Stops the block before one of its changes to a directory. Yields a list that is empty if it did not get there."""
    steps, kills = itertools.count(), []

    def interrupting(function):
        def call(*arguments, **options):
            if next(steps) == step:
                kills.append(step)
                raise Killed
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
        for name in ("mkdir", "link", "symlink", "replace", "unlink"):
            patch.setattr(os, name, interrupting(getattr(os, name)))
        yield kills


@pytest.fixture
def stored(tmp_path):
    """The hosts of a cluster that 0.4.0 has founded: three with a member, and then one without."""
    with tarfile.open(Path(__file__).parents[2] / "compat/stored/up-02b32844/4-host.tar.xz") as packed:
        packed.extractall(tmp_path / "the hosts")
    return [HostFiles(path.parent) for path in sorted(tmp_path.glob("*/*/host.json"))]


def demoted(files):
    files.write_state(replace(files.state(), member={}, member_id=0))
    files.set_member_data_aside()
    return files


def with_log_disk(path):
    files, disk = HostFiles(path / "host"), path / "log-disk"
    start_member(files, disk)
    for name, text in SEGMENTS.items():
        (disk / name).write_text(text)
    return files, disk


def start_member(files, disk):
    link_log(DataDir(str(files.path / layout.MEMBER_DATA), lock_fd=-1), str(disk))


def log_of(data):
    return {path.name: path.read_text() for path in (data / layout.LOG_IN_DATA).glob("*.wal")}


@pytest.mark.slow
@pytest.mark.parametrize("own_key", ["", "ab" * 32])
def test_only_the_copies_are_deleted_even_after_a_kill(stored, tmp_path, own_key):
    original, secret = stored[1], stored[1].secret()
    settings.save_archive(
        original, {"url": "s3://backup", "key": own_key, "AWS_SECRET_ACCESS_KEY": "hunter2"}
    )
    original.write("cluster.secret.old", "replaced")
    shutil.rmtree(original.path / layout.MEMBER_DATA)
    for step in itertools.count():
        files = HostFiles(shutil.copytree(original.path, tmp_path / str(step), symlinks=True))
        with killed_at(step) as kills:
            former_member.delete_secrets(files)
        assert former_member.delete_secrets(files) == bool(kills)
        left = "".join(path.read_text() for path in files.path.iterdir() if path.is_file())
        assert secret not in left and "hunter2" not in left and not files.read(layout.RECORDS_COPY)
        assert files.read(layout.ARCHIVE_KEY).strip() == own_key
        assert files.read("cluster.secret.old") == "replaced"
        if not kills:
            break
    assert step >= 5


def test_a_secret_that_the_operator_has_brought_is_reported_but_kept(stored):
    assert [former_member.warnings(files) for files in stored] == [[]] * 4
    (plain := stored[3]).write(layout.CLUSTER_SECRET, "the only copy")
    assert not former_member.delete_secrets(plain)
    assert "cluster.secret" in former_member.warnings(plain)[0]


def test_following_the_advice_leaves_only_the_files_of_a_plain_host(stored, tmp_path):
    files, plain, disk = stored[1], stored[3], tmp_path / "log-disk"
    (link := files.path / layout.MEMBER_DATA / layout.LOG_IN_DATA).rename(disk)
    link.symlink_to(disk)
    [warning] = former_member.warnings(demoted(files))
    subprocess.run(["rm", "-r", *warning.partition("delete: ")[2].split(", ")], cwd=files.path, check=True)
    assert not former_member.warnings(files)
    assert {path.name for path in files.path.glob("[!.]*")} == {
        path.name for path in plain.path.glob("[!.]*")
    }
    assert disk.is_dir() and not list(disk.rglob("*.wal"))


def test_the_log_stays_with_its_data_and_frees_its_disk_even_after_a_kill(tmp_path):
    for step in itertools.count():
        files, disk = with_log_disk(tmp_path / str(step))
        with killed_at(step) as kills:
            files.set_member_data_aside()
        assert [log_of(data) for data in files.path.iterdir()] == [SEGMENTS]
        files.set_member_data_aside()
        start_member(files, disk)
        assert [log_of(data) for data in sorted(files.path.iterdir())] == [{}, SEGMENTS]
        if not kills:
            break
    assert step >= 8


def test_data_is_set_aside_although_its_log_disk_is_gone(tmp_path):
    files, disk = with_log_disk(tmp_path)
    shutil.rmtree(disk)
    assert files.set_member_data_aside().is_dir()
    assert not files.has_member_data and not disk.exists()


def test_data_that_is_set_aside_within_one_second_gets_separate_names(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "gmtime", functools.partial(time.gmtime, 0))
    files, paths = HostFiles(tmp_path), []
    for text in "abc":
        (tmp_path / layout.MEMBER_DATA).mkdir()
        (tmp_path / layout.MEMBER_DATA / "state").write_text(text)
        paths.append(files.set_member_data_aside())
    assert [(path / "state").read_text() for path in paths] == list("abc")
    assert paths[0].name == "member.etcd.19700101T000000Z"
    assert sorted(tmp_path.glob("member.etcd.*")) == paths
    assert files.set_member_data_aside() is None
