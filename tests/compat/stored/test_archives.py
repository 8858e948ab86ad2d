"""Archives written by earlier versions restore the states that their members served (see make_archive.py)."""

import json
import tarfile
import urllib.request
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.compat.stored.make_archive import KINDS, RELATIVE_URL, key_flags, member_of, state
from tests.support.etcd.snapshots import assert_passwords, output_of, run
from tools.launcher.programs import KVCTL, program_path
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

FORMATS = sorted(path.name for path in Path(__file__).parent.glob("archive-*"))


@dataclass
class StoredArchive:
    """An unpacked fixture, with its checkpoints by name."""

    directory: Path
    checkpoints: dict

    @classmethod
    def unpack(cls, name, kind, directory):
        fixture = Path(__file__).with_name(name)
        with tarfile.open(fixture / f"{kind}.tar.xz") as packed:
            packed.extractall(directory)
        expected = json.loads((fixture / "expected.json").read_text())[kind]
        return cls(directory, {checkpoint["name"]: checkpoint for checkpoint in expected})

    @property
    def url(self):
        return f"file://{self.directory}/archive"

    def restored(self, name, *target):
        """Restores into a new data directory, and returns the state that a member serves from it."""
        data_dir = self.directory / name
        flags = (f"--data-dir={data_dir}", "--name=stored", "--initial-cluster=stored=http://localhost:2380")
        source = (f"--archive={self.url}", *key_flags(self.directory), *target)
        output_of(KVCTL, "snapshot", "restore", *source, *flags, "--bump-revision=0")
        member = member_of([program_path("kvstore")], data_dir)
        try:
            member.serve()
            served = state(member.calls)
            assert_passwords(member.calls)
            return served
        finally:
            member.close()


@pytest.mark.parametrize("name", FORMATS)
def test_the_newest_state_is_restored(name, tmp_path):
    archive = StoredArchive.unpack(name, "encrypted", tmp_path)
    assert archive.restored("newest") == archive.checkpoints["newest"]["state"]


@pytest.mark.deep
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", FORMATS)
def test_every_checkpoint_is_restored_by_revision_and_by_time(name, kind, tmp_path):
    archive = StoredArchive.unpack(name, kind, tmp_path)
    for label, checkpoint in archive.checkpoints.items():
        expected = checkpoint["state"]
        assert archive.restored(f"{label}-revision", f"--revision={expected['revision']}") == expected
        # Format 1 ends at the last write, which is before the time of the last checkpoint.
        target = [] if (name, label) == ("archive-1", "newest") else [f"--at={checkpoint['time']}"]
        assert archive.restored(f"{label}-time", *target) == expected


@pytest.mark.parametrize("kind", ["plaintext", pytest.param("encrypted", marks=pytest.mark.deep)])
@pytest.mark.parametrize("name", FORMATS)
def test_list_and_verify_accept_the_archive_and_detect_corruption(name, kind, tmp_path):
    archive = StoredArchive.unpack(name, kind, tmp_path)
    [history] = (tmp_path / "archive").glob("*/")
    listing = output_of(KVCTL, "archive", "list", archive.url)
    assert history.name in listing
    assert f"1-{archive.checkpoints['newest']['state']['revision']}," in listing
    verify = ("archive", "verify", archive.url, *key_flags(tmp_path))
    output_of(KVCTL, *verify)

    segment = max(history.glob("*.log"), key=lambda path: path.stat().st_size)
    content = bytearray(segment.read_bytes())
    content[len(content) // 2] ^= 1
    segment.write_bytes(content)
    result = run(KVCTL, *verify)
    assert result.returncode == 1 and segment.name in result.stderr


@pytest.mark.parametrize("kind", ["encrypted", pytest.param("plaintext", marks=pytest.mark.deep)])
@pytest.mark.parametrize("name", FORMATS)
def test_an_upgraded_member_continues_its_archive(name, kind, tmp_path):
    """No restore needs --history, because there has only ever been one cluster."""
    archive = StoredArchive.unpack(name, kind, tmp_path)
    # The fixture is older than the default retention period.
    flags = (f"--archive-url={RELATIVE_URL}", "--archive-retention=0", *key_flags(tmp_path))
    member = member_of([program_path("kvstore")], tmp_path / "data", *flags)
    member.options = {"cwd": tmp_path}

    def is_archived():
        with urllib.request.urlopen(f"http://{member.endpoint}/metrics", timeout=10) as response:
            return b"\nkvstore_archive_behind_seconds 0.0\n" in response.read()

    try:
        member.serve()
        assert state(member.calls) == archive.checkpoints["newest"]["state"]
        member.calls.put(b"upgraded", b"yes")
        newest = state(member.calls)
        wait_for(is_archived, lambda: f"the write is archived:\n{member.log_tail()}")
    finally:
        member.close()

    assert archive.restored("newest") == newest
    earlier = archive.checkpoints["merged"]
    assert archive.restored("earlier", f"--at={earlier['time']}") == earlier["state"]
    output_of(KVCTL, "archive", "verify", archive.url, *key_flags(tmp_path))
