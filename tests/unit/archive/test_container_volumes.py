"""A backup directory is refused on the file system of a container that runs kvstore."""

import shlex

import pytest

from kvstore.member.archive import volumes
from kvstore.member.archive.stores import Folder, StoreFailed

SUPERVISOR = "/opt/kvstore/bin/python -I -S /opt/kvstore/lib/kvstore/up/supervisor.py 5 /data"


@pytest.fixture
def container(tmp_path, monkeypatch):
    def enter(command, *, has_marker=True):
        (tmp_path / "cmdline").write_text("\0".join(shlex.split(command)) + "\0")
        (tmp_path / "mounts").write_text(
            f"overlay / overlay rw 0 0\n/dev/sda {tmp_path}/volume ext4 rw 0 0\n"
        )
        monkeypatch.setattr(volumes, "_MAIN_COMMAND", str(tmp_path / "cmdline"))
        monkeypatch.setattr(volumes, "_MOUNTS", str(tmp_path / "mounts"))
        monkeypatch.setattr(volumes, "_CONTAINER_MARKERS", [tmp_path] if has_marker else [])

    return enter


@pytest.mark.parametrize(
    "command",
    [SUPERVISOR, "python /opt/kvstore/bin/kvstore --name a", "/sbin/docker-init -- entrypoint kvctl up"],
)
def test_only_a_volume_is_accepted(container, tmp_path, command):
    container(command)
    with pytest.raises(OSError, match="container's own file system"):
        volumes.create_root(f"{tmp_path}/backup")
    with pytest.raises(StoreFailed, match="container's own file system"):
        Folder(f"{tmp_path}/backup").list()
    (tmp_path / "link").symlink_to("volume")
    volumes.create_root(f"{tmp_path}/volume/kv")
    volumes.create_root(f"{tmp_path}/link/other")


@pytest.mark.parametrize(
    ("command", "has_marker"),
    [
        ("/sbin/init", True),
        ("sleep infinity", True),
        ("sh -c 'kvstore & kvctl get a'", True),
        (SUPERVISOR, False),
    ],
)
def test_other_systems_accept_any_directory(container, tmp_path, command, has_marker):
    container(command, has_marker=has_marker)
    volumes.create_root(f"{tmp_path}/backup")
    assert (tmp_path / "backup").is_dir()
