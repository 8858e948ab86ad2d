"""Tests which saved instances a proxy uses when it starts while the store is unavailable."""

import asyncio
import socket
from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance, State
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.client.threads.cancellation import stop
from kvstore.services.routing import saved_state
from kvstore.services.routing.directory import Directory

LOCAL = Instance("shop", "local", "192.0.2.1:80", host=socket.gethostname())
REMOTE = Instance("shop", "remote", "192.0.2.2:80", host=f"not-{socket.gethostname()}")
ROUTES = RouteTable([Claim("shop", parse_route("shop.example"), 0)])


@pytest.mark.parametrize(("boot_id", "expected"), [("first", [LOCAL, REMOTE]), ("second", [REMOTE])])
async def test_local_instances_are_restored_only_within_the_same_boot(
    tmp_path, monkeypatch, boot_id, expected
):
    """After a reboot, the address of a local instance may belong to the container of another site."""
    path, restored = tmp_path / "routes.json", []
    monkeypatch.setattr(saved_state, "_boot_id", lambda: "first")
    saved = saved_state.SavedDirectory(path, lambda *_: None)
    saved.update(Directory({"shop": [LOCAL, REMOTE]}, ROUTES), {"shop"})
    task = asyncio.create_task(saved.file.run())
    await asyncio.sleep(0)
    await stop(task)  # writes the unsaved change

    monkeypatch.setattr(saved_state, "_boot_id", lambda: boot_id)
    saved_state.SavedDirectory(path, lambda directory, _: restored.append(directory)).restore()
    [directory] = restored
    assert directory.instances == expected
    assert directory.routes.owners == ROUTES.owners


async def test_a_local_instance_keeps_its_saved_drain_and_weight_after_a_reboot(tmp_path, monkeypatch):
    path, restored = tmp_path / "routes.json", []
    saved = saved_state.SavedDirectory(path, lambda *_: None)
    drained = replace(LOCAL, state=State.DRAINING, weight=7)
    saved.update(Directory({"shop": [drained, REMOTE]}, ROUTES), {"shop"})
    task = asyncio.create_task(saved.file.run())
    await asyncio.sleep(0)
    await stop(task)

    monkeypatch.setattr(saved_state, "_boot_id", lambda: "another")
    saved = saved_state.SavedDirectory(path, lambda directory, _: restored.append(directory.instances))
    saved.restore()
    saved.amend("shop", [replace(LOCAL, address="192.0.2.3:80")])
    saved.amend("shop", [])
    saved.update(Directory(), set())
    saved.amend("shop", [LOCAL])
    assert restored == [[REMOTE], [replace(drained, address="192.0.2.3:80"), REMOTE], [REMOTE], []]
