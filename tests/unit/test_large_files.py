"""Large files are deleted completely, and their space is freed in steps."""

import mmap
import os

from kvstore.member import large_files
from tools.launcher.waiting import wait_for


def open_files(directory):
    links = [f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd")]
    return [
        os.readlink(link) for link in links if os.path.islink(link) and str(directory) in os.readlink(link)
    ]


def test_space_is_freed_in_steps(tmp_path, monkeypatch):
    steps = []
    truncate = os.ftruncate

    def ftruncate(descriptor, size):
        steps.append(size)
        truncate(descriptor, size)

    monkeypatch.setattr(large_files.os, "ftruncate", ftruncate)
    path = tmp_path / "snapshot"
    path.write_bytes(b"")
    os.truncate(path, 40 << 20)
    large_files.delete(str(path))
    assert steps == [24 << 20, 8 << 20]
    assert not path.exists() and not open_files(tmp_path)


def test_names_are_removed_immediately(tmp_path):
    paths = [tmp_path / name for name in ("a", "b")]
    for path in paths:
        path.write_bytes(b"x" * 1000)
    large_files.delete_in_background(map(str, paths))
    assert os.listdir(tmp_path) == []
    wait_for(lambda: not open_files(tmp_path))


def test_file_that_is_still_mapped_or_linked_keeps_its_contents(tmp_path):
    """A child process may still be reading a replaced database, and an operator may have linked it as a backup."""
    size = 40 << 20
    for name in ("mapped", "linked"):
        (tmp_path / name).touch()
        os.truncate(tmp_path / name, size)
    os.link(tmp_path / "linked", tmp_path / "backup")
    with (tmp_path / "mapped").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        large_files.delete(str(tmp_path / "mapped"))
        large_files.delete(str(tmp_path / "linked"))
        assert mapped.size() == (tmp_path / "backup").stat().st_size == size
