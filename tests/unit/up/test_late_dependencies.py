"""A missing identity, status port or backup volume is reported, and is never replaced by a default."""

import os
import socket
from types import SimpleNamespace

import pytest

from kvstore.cli import unit_identity
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Settings
from kvstore.member.archive import stores, volumes
from kvstore.shared.system import units
from kvstore.up import late_ports, ports
from kvstore.up.plan import Launch


def test_unit_needs_its_identity_only_if_the_host_supplies_it(tmp_path, monkeypatch):
    monkeypatch.delenv("KVCTL_CONFIG")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("_KVCTL_UNIT_IDENTITY", "router")
    monkeypatch.setattr("kvstore.shared.context_file.UP_FILE", str(tmp_path / "none"))
    monkeypatch.setattr(units, "IDENTITIES", tmp_path / "run")
    monkeypatch.setattr(units, "CONFIGURATION", tmp_path)
    monkeypatch.setattr(unit_identity, "WAIT_S", 0)
    assert Settings().with_context().endpoints == Settings().endpoints
    (tmp_path / "multi-user.target.wants").mkdir()
    (tmp_path / "multi-user.target.wants/kvstore-up.service").symlink_to("unit")
    with pytest.raises(CommandFailed, match="router is missing"):
        Settings().with_context()
    configured = Settings(endpoints=("127.0.0.1:1",), sources={"endpoints": "KVCTL_ENDPOINTS"})
    assert configured.with_context().endpoints == configured.endpoints


def test_status_port_is_opened_once_it_is_free(tmp_path, monkeypatch):
    monkeypatch.setattr(late_ports, "PAUSE_FACTOR", 0)
    launch = Launch(str(tmp_path))
    late = late_ports.LatePorts(launch)
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        launch.awaited_status_port = [occupant.getsockname()]
        with pytest.raises(OSError, match="in use"):
            ports.open_ports({"listen": [occupant.getsockname()]}, False, optional=ports.STATUS)
        assert "--status-listen" in late.check()[0]
    assert late.check() == []
    ports.close(launch.sockets[ports.STATUS])


def test_archive_is_not_written_under_an_unmounted_volume(tmp_path, monkeypatch):
    table, volume = tmp_path / "fstab", tmp_path / "backup"
    volume.mkdir()
    table.write_text(f"/dev/a / ext4 rw\n#/dev/b {tmp_path} ext4 rw\n/dev/c {volume} ext4 nofail 0 0\n")
    monkeypatch.setattr(volumes.require_mounted, "__defaults__", (str(table),))
    with pytest.raises(stores.StoreFailed, match="is not mounted"):
        stores.Folder(str(volume)).write("history/file", [b""])
    assert not os.listdir(volume)
    stores.create_folder(f"file://{volume}2", str(tmp_path / "record"))
    stores.Folder(f"{volume}2").write("history/file", [b""])

    def mount(seconds):
        assert not os.listdir(volume)
        table.unlink()

    monkeypatch.setattr(volumes, "time", SimpleNamespace(sleep=mount))
    stores.create_folder(f"file://{volume}/kv", str(tmp_path / "record"))
    assert not table.exists() and os.listdir(volume) == ["kv"]
