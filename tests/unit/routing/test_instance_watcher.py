"""What a router reads from the store, how often its proxy gets a new set, and what the router reports as routed."""

import asyncio
import contextlib
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

from kvstore.client import Event, Header, KeyValue
from kvstore.client.errors import Unimplemented
from kvstore.client.rpc.caller import Settings
from kvstore.pb.overview_pb2 import RoutedResponse
from kvstore.services.routing import routed_reporter
from kvstore.services.routing.instance_watcher import InstanceWatcher
from kvstore.services.routing.routed_reporter import RoutedReporter
from kvstore.shared.instance import Instance, State, encode
from tools.launcher.waiting import until

LIMIT_S = 60.0


def stored(number):
    one = Instance(service="web", id=f"i{number:03}", address="10.0.0.1:80")
    return KeyValue(one.key, encode(one), mod_revision=number)


class Store:
    """A client of a store whose content a test sets."""

    def __init__(self, *numbers):
        self.kvs = [stored(number) for number in numbers]
        self.revision = 100
        self.cluster_id = 1
        self.lists = 0
        self.checks = 0
        self.batches = asyncio.Queue()
        self.caller = SimpleNamespace(
            settings=Settings(), order=lambda: ["here"], take=self._take, connect=self._connect
        )

    async def _take(self, waiting):
        return waiting.pop()

    async def _connect(self, endpoint, timeout_s):
        raise Unimplemented("no hints")

    async def prefer_leader(self):
        """It is the only member."""

    async def get(self, key, *, prefix=False, serializable=False, count_only=False):
        self.lists += prefix
        self.checks += not prefix
        header = Header(cluster_id=self.cluster_id, revision=self.revision)
        return SimpleNamespace(revision=self.revision, kvs=self.kvs if prefix else [], header=header)

    def watch(self, key, *, prefix, start_revision):
        return self

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await self.batches.get()

    async def cancel(self):
        """The test ends it."""


class Sets:
    """An updater that keeps what it gets. took_s: how long its proxy needs for a set."""

    def __init__(self, took_s=0.0):
        self.seen = []
        self._took_s = took_s

    def update(self, instances):
        time.sleep(self._took_s)
        self.seen.append([one.id for one in instances])


async def test_list_is_repeated_only_if_the_store_was_replaced():
    store, sets = Store(1, 2), Sets()
    running = asyncio.create_task(InstanceWatcher(store, "web", sets.update, resync_s=0.001).run())
    await until(lambda: store.checks > 3)
    assert (store.lists, sets.seen) == (1, [["i001", "i002"]])
    store.kvs, store.cluster_id = [stored(3)], 2
    await until(lambda: len(sets.seen) > 1)
    store.kvs, store.revision = [stored(4)], 50
    await until(lambda: len(sets.seen) > 2)
    assert sets.seen[1:] == [["i003"], ["i004"]]
    running.cancel()


async def test_changes_that_come_faster_than_the_proxy_can_follow_share_a_set():
    store, sets = Store(), Sets(took_s=0.01)
    running = asyncio.create_task(InstanceWatcher(store, "web", sets.update).run())
    await until(lambda: sets.seen)
    for number in range(1, 101):
        store.batches.put_nowait(
            SimpleNamespace(events=[Event("PUT", stored(number))], revision=100 + number)
        )
        await asyncio.sleep(0)
    await until(lambda: len(sets.seen[-1]) == 100)
    assert len(sets.seen) < 50
    running.cancel()


async def test_a_set_that_the_updater_fails_to_take_is_given_again():
    class Failing(Sets):
        def update(self, instances):
            super().update(instances)
            if len(self.seen) == 1:
                raise KeyError("nobody expects it")

    store, sets = Store(1), Failing()
    running = asyncio.create_task(InstanceWatcher(store, "web", sets.update).run())
    await until(lambda: len(sets.seen) > 1)
    assert sets.seen == [["i001"], ["i001"]]
    running.cancel()


class Overview:
    """Stands in for a Client and its caller."""

    def __init__(self):
        self.caller = self
        self.told = asyncio.Queue()

    async def read(self, method, request):
        for each in request.instances:
            assert 0 <= each.after_ms < 60_000
            self.told.put_nowait(each.key.decode().rpartition("/")[2])
        return RoutedResponse()


def ready(name, ago_s=0.0):
    return Instance("web", name, "10.0.0.1:80", since_ms=int(1000 * (time.time() - ago_s)))


@contextlib.asynccontextmanager
async def reporting(reporter, monkeypatch):
    monkeypatch.setattr(routed_reporter, "INTERVAL_S", 0)
    store = Overview()
    running = asyncio.create_task(reporter.run(cast(Any, store)))
    yield store
    running.cancel()


async def test_each_instance_is_reported_once_when_it_becomes_ready(monkeypatch):
    reporter = RoutedReporter(lambda instances: None, settles_at_once=True)
    async with reporting(reporter, monkeypatch) as store:
        early, new = ready("early"), ready("new")
        reporter.update([early])
        reporter.update([early, new])
        assert await store.told.get() == "new"
        reporter.update([early, replace(new, state=State.DRAINING)])  # somebody drains it, and ends that
        reporter.update([early, new, ready("old", ago_s=3600)])
        again = replace(new, since_ms=new.since_ms + 1)
        reporter.update([early, again])
        assert await store.told.get() == "new"
        assert store.told.empty()


async def test_report_waits_for_a_slow_proxy(monkeypatch):
    reporter = RoutedReporter(lambda instances: None)
    async with reporting(reporter, monkeypatch) as store:
        reporter.update([])
        reporter.update([ready("new")])
        for _ in range(5):
            await asyncio.sleep(0)
        assert store.told.empty()
        reporter.settled(asyncio.get_running_loop().time())
        assert await store.told.get() == "new"
