"""Wherever a switch stops, one version serves, and a repetition completes the switch."""

import itertools
import time
from dataclasses import replace
from random import Random

import pytest

from kvstore.catalog.candidates import candidates
from kvstore.catalog.instance import ROOT, Instance, State, encode
from kvstore.catalog.instance_table import InstanceTable, Item
from kvstore.catalog.shares import TrafficSplit, encode_share, share_key
from kvstore.client import Client
from kvstore.services.deployment import switch as switch_module
from kvstore.services.deployment import writes as writes_module
from kvstore.services.deployment.observation import Request, SwitchFailed
from kvstore.services.deployment.observer import Surroundings
from kvstore.services.deployment.switch import Switch

STORES = ("kvstore",)
pytestmark = pytest.mark.slow


class Killed(BaseException):
    pass


class MortalClient:
    """A client that calls `after_write` after each write."""

    def __init__(self, client, after_write):
        self._client, self._after_write = client, after_write

    def __getattr__(self, name):
        async def write(*arguments, **options):
            result = await getattr(self._client, name)(*arguments, **options)
            self._after_write()
            return result

        is_write = name in ("txn", "put", "delete", "lease_grant", "lease_revoke")
        return write if is_write else getattr(self._client, name)


class Deployment:
    """NEW starts during the switch. No proxy confirms the drain, so a switch ends at its time limit."""

    def __init__(self, client, seed):
        random, self.client = Random(seed), client
        self.is_by_tag, self.fails = seed % 2 == 1, seed % 4 >= 2
        self.services = ("web", "api")[: random.randint(1, 2)]
        is_container = random.random() < 0.5
        self.names = {
            tag: tuple(f"{tag}-{n}" for n in range(random.choice([1, 2, 70]))) for tag in ("v1", "v2")
        }
        self.instances = {
            tag: [
                Instance(
                    service, name, "10.0.0.1:80", tags=(tag,), name=name, container_id=name * is_container
                )
                for service in self.services
                for name in names
            ]
            for tag, names in self.names.items()
        }

    async def reset(self):
        await self.client.delete(ROOT, prefix=True)
        self.lease = (await self.client.lease_grant(60)).id
        await self.store("v1")
        await self.store("v2", state=State.STARTING)
        for service in self.services if self.is_by_tag else ():
            await self.client.put(share_key(service), encode_share(TrafficSplit("v1", 100), 0))

    async def store(self, tag, **fields):
        for one in self.instances[tag]:
            await self.client.put(one.key, encode(replace(one, **fields)), lease=self.lease)

    async def versions(self):
        """Returns the tags that get requests, which must be the same for all services."""
        table = InstanceTable()
        table.replace(Item(kv.key, kv.value) for kv in (await self.client.get(ROOT, prefix=True)).kvs)
        found = set()
        for service in self.services:
            instances = [one for _, one in table if one.service == service]
            receivers = candidates(None, instances, table.shares.get(service)).receivers
            found.add(frozenset(one.tags[0] for one in receivers))
        (tags,) = found
        return tags

    async def run(self, write_count, *, fails):
        """Runs a switch until it has made this many writes. Returns it, and whether it was killed."""
        writes, lines = itertools.count(1), []
        request = Request(self.names["v1"], self.names["v2"], 0, 60, True)
        if self.is_by_tag:
            request = Request((), (), 0, 60, True, self.services, "v2", len(self.names["v2"]))

        def after_write():
            if next(writes) == write_count:
                raise Killed

        async def pause(_):
            if any("no new requests" in line for line in lines):
                if fails:
                    raise SwitchFailed("interrupted")
                clock[0] += 60
            elif lines:
                await self.store("v2", since_ms=int(time.time() * 1000) - 1)

        async def no_container(word):
            return None

        clock, client = [0.0], MortalClient(self.client, after_write)
        switch = Switch(request, Surroundings(lines.append, no_container))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(switch_module, "monotonic", lambda: clock[0])
            patch.setattr(switch_module, "sleep", pause)
            # The store's clock is real. A stall must not end the run's lease, which would admit NEW beside OLD.
            patch.setattr(writes_module, "RECONNECT_S", 60)
            try:
                try:
                    await switch.run(client)
                except SwitchFailed:
                    await switch.undo(client)
            except Killed:
                return switch, True
        return switch, False


@pytest.mark.parametrize("seed", range(8))
async def test_one_version_serves_after_every_write(store, seed):
    async with Client(store.endpoint) as client:
        deployment, served = Deployment(client, seed), set()
        try:
            for write_count in itertools.count(1):
                await deployment.reset()
                switch, is_killed = await deployment.run(write_count, fails=deployment.fails)
                versions = await deployment.versions()
                served |= versions
                # After an undo by name, nothing holds NEW back.
                may_mix = deployment.fails and not deployment.is_by_tag and "v2" in served
                assert len(versions) == 1 or (may_mix and versions), write_count
                if not is_killed:
                    assert ("v1" in versions) == deployment.fails and served == {"v1", "v2"}
                    break
                await switch.writes.release(client)  # The run's lease expires.
                assert await deployment.versions() >= versions, write_count
                await deployment.run(0, fails=False)
                assert await deployment.versions() == {"v2"}, write_count
        finally:
            await client.delete(ROOT, prefix=True)
