"""Tests that exited containers cause a bounded amount of work, and that the ones that matter are still noticed."""

import contextlib
from datetime import UTC, datetime, timedelta

import pytest

from kvstore.client.threads.cancellation import spawn, stop
from kvstore.services.readiness.docker import containers as containers_module
from kvstore.services.readiness.docker import engine as engine_module
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers
from tests.support.fixtures.docker import document
from tests.support.fixtures.docker_engine import ChangingEngine
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

LIMIT, MANY = 5, 40
ONE_OFF = {"com.docker.compose.oneoff": "True"}


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    for module in (containers_module, engine_module):
        monkeypatch.setattr(module, "OUTAGES_MAX", LIMIT, raising=False)


class Host:
    """A fake Docker and its follower, which counts its inspections and lists."""

    def __init__(self):
        self.docker, self.containers = ChangingEngine(), Containers(Site("10.0.0.5"))
        self.inspections = self.lists = 0

    def start(self, name, labels=None):
        created = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=len(self.docker.containers))
        self.docker.start(document(name, id=name, created=created.isoformat(), labels=labels))

    def leave(self, name, status, labels=None):
        self.start(name, labels)
        self.docker.exit(name, status)

    def running(self):
        return {each.container.name for each in self.containers.running()}

    def outages(self):
        return [each.container.name for each in self.containers.outages()]

    async def settle(self):
        """Waits until the follower has handled all events, and has listed the containers twice more."""
        lists = self.lists
        await until(lambda: self.lists > lists + 2)
        # Each list inspects the running containers again, so a slow host is never without an inspection.
        inspections = list(self._engine._inspecting.values())
        await until(lambda: all(inspection.done() for inspection in inspections))

    @contextlib.asynccontextmanager
    async def followed(self):
        async with http_server(self._handle) as address:
            self._engine = engine_module.Engine(
                f"tcp://{address}", self.containers, lambda: None, silence_s=0.05
            )
            task = spawn(self._engine.run())
            try:
                await self.settle()
                yield
            finally:
                await stop(task)
                self.docker.set_down(True)

    async def _handle(self, request):
        is_list = request.path.endswith("/containers/json")
        self.lists += is_list
        self.inspections += "/containers/" in request.path and not is_list
        return await self.docker.handle(request)


@pytest.mark.parametrize(("status", "labels"), [(0, None), (143, None), (0, ONE_OFF), (1, ONE_OFF)])
async def test_a_crash_is_found_behind_newer_containers_without_inspecting_them_all(status, labels):
    host = Host()
    host.leave("crashed", 3)
    host.leave("blocked", 137)
    host.docker.fail_to_start("blocked", "port is already allocated")
    for number in range(MANY):
        host.leave(f"job{number}", status, labels)
    async with host.followed():
        assert host.outages() == ["blocked", "crashed"]
        assert host.inspections <= LIMIT
        host.start("site")
        await until(lambda: host.running() == {"site"})


def test_a_recent_exit_outranks_those_of_newer_containers():
    ages = ["2 years", "3 months", "5 weeks", "2 days", "About an hour", "4 minutes", "Less than a second"]
    entries = [{"Status": f"Exited (1) {age} ago", "Created": -rank} for rank, age in enumerate(ages)]
    assert sorted(entries, key=engine_module._outage_rank) == entries


@pytest.mark.parametrize("is_watched", [False, True])
async def test_the_latest_of_many_crashes_are_shown(is_watched):
    host = Host()
    async with contextlib.AsyncExitStack() as stack:
        if is_watched:
            await stack.enter_async_context(host.followed())
        for number in range(MANY):
            host.leave(f"job{number}", 1)
        await (host.settle() if is_watched else stack.enter_async_context(host.followed()))
        assert host.outages() == [f"job{MANY - 1 - age}" for age in range(LIMIT)]
        assert len(host.containers.records) <= 2 * LIMIT


@pytest.mark.parametrize("status", [0, 1])
async def test_stopped_containers_are_forgotten_and_never_return_as_crashes(status):
    host = Host()
    async with host.followed():
        host.leave("crashed", 3)
        names = [f"version{number}" for number in range(MANY)]
        for name in names:
            host.start(name)
        await host.settle()
        for name in reversed(names):  # The follower then forgets those that the engine's list favors.
            host.docker.stop(name, status)
        await host.settle()
        inspections = host.inspections
        await host.settle()
        assert host.outages() == ["crashed"] and host.inspections == inspections
        assert len(host.containers.records) <= LIMIT + 1
        for name in names:
            host.docker.remove(name)
        await host.settle()
        assert not host.containers.retired


@pytest.mark.parametrize("has_events", [False, True])
async def test_ignored_and_forgotten_containers_are_served_when_they_start_again(has_events):
    host = Host()
    for number in range(MANY):
        host.leave(f"old{number}", 0)
    async with host.followed():
        for number in range(MANY):
            host.start(f"new{number}")
            host.docker.stop(f"new{number}")
        await host.settle()
        if not has_events:
            host.docker.send = lambda *_: None
        for name in host.docker.containers:
            host.docker.start_again(name)
        await until(lambda: host.running() == host.docker.containers.keys())
