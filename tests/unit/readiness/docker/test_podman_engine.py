"""Following a fake Podman: slowness withdraws no container, and a lost address still does."""

import asyncio

import pytest
from aiohttp import web

from kvstore.catalog.instance import Guard
from kvstore.client.threads.cancellation import stop
from kvstore.services.readiness.docker import engine as engine_module
from kvstore.services.readiness.docker import event_stream
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.description import Phase, read_container
from tests.support.fixtures.docker import document, healthcheck
from tests.support.fixtures.docker_engine import PodmanEngine
from tools.launcher.routing import http_server
from tools.launcher.waiting import until


class Host:
    """A fake Podman and its follower. `history` has the names of the ready containers after each change."""

    def __init__(self):
        self.podman, self.containers = PodmanEngine(), Containers(Site(name="host", guard=Guard(run="run")))
        self.history, self.paths, self.is_frozen = [""], [], False
        self.failing = ()  # the endings of the URLs that get status 500

    async def handle(self, request):
        self.paths.append(request.path)
        await asyncio.sleep(60 if self.is_frozen else 0)
        if request.path_qs.endswith(self.failing):
            raise web.HTTPInternalServerError
        return await self.podman.handle(request)

    def record(self):
        instances = [labels.instance for labels in self.containers.desired()[0].values()]
        self.history.append("".join(sorted(each.name for each in instances if each.is_ready)))

    def start(self, name, **fields):
        self.podman.start(document(name, networks={"front": {"IPAddress": f"10.88.0.{ord(name)}"}}, **fields))

    async def until_ready(self, names):
        await until(lambda: self.history[-1] == names, lambda: f"{names!r} after {self.history}")

    async def block_lists(self):
        self.podman.lock()
        await until(lambda: self.podman.blocked_requests)


@pytest.fixture
async def host(monkeypatch):
    monkeypatch.setattr(engine_module, "POLL_S", 0.01)
    host = Host()
    host.start("a")
    host.start("b")
    async with http_server(host.handle) as address:
        host.engine = engine_module.Engine(f"tcp://{address}", host.containers, host.record, silence_s=0.1)
        task = asyncio.create_task(host.engine.run())
        await host.engine.listed.wait()
        await host.until_ready("ab")
        host.history = ["ab"]
        monkeypatch.setattr(engine_module, "REQUEST_TIMEOUT_S", 0.2)
        yield host
        await stop(task)
        host.podman.unlock()
        host.podman.set_down(True)


async def test_events_apply_while_the_list_is_late(host, monkeypatch):
    monkeypatch.setattr(engine_module, "LATE_WAITS", 1)
    await host.block_lists()
    await until(lambda: host.podman.blocked_requests >= 2)
    assert set(host.history) == {"ab"}
    host.podman.stop("a")
    host.start("c")
    await host.until_ready("bc")
    assert not host.engine.problem


async def test_a_late_list_does_not_undo_events(host):
    host.podman.locked_paths = ("/containers/json",)
    await host.block_lists()
    host.podman.stop("a")
    host.start("c")
    await host.until_ready("bc")
    host.history, host.paths = ["bc"], []
    host.podman.unlock()
    await until(lambda: host.paths.count("/v1.41/containers/json") >= 2)
    assert set(host.history) == {"bc"}


async def test_a_late_inspection_withdraws_only_after_a_network_event(host):
    host.podman.stuck, host.paths = {"a"}, []
    await until(lambda: sum("a" * 64 in path for path in host.paths) >= 2)
    assert set(host.history) == {"ab"}
    host.podman.send("disconnect", "a", kind="network")
    await host.until_ready("b")


async def test_an_engine_without_a_working_stream_confirms_nothing(host, monkeypatch):
    monkeypatch.setattr(event_stream, "RESPONSE_S", 0.05)
    host.is_frozen = True
    await host.until_ready("")
    await until(lambda: "cannot watch the Podman engine" in host.engine.problem)
    host.is_frozen = False
    await host.until_ready("ab")


async def test_a_result_that_is_recorded_after_its_events_is_found(host, monkeypatch):
    monkeypatch.setattr("kvstore.services.readiness.docker.record.PROBE_POLL_S", 60)
    await host.block_lists()
    host.start("c", healthcheck=healthcheck(retries=1))
    host.podman.probe("c", passes=True)
    await host.until_ready("abc")
    host.podman.containers["c"]["State"]["Health"].update(Status="unhealthy", FailingStreak=1)
    await host.until_ready("ab")


async def test_a_crash_is_an_outage_and_a_stop_is_not(host):
    await host.block_lists()
    host.podman.stop("a", 143)
    host.podman.exit("b", 3)
    await host.until_ready("")
    assert [each.container.name for each in host.containers.outages()] == ["b"]


@pytest.mark.parametrize(
    "failing", [("all=1",), ("all=1", "/containers/json"), ("/networks", "/images/i/json")]
)
async def test_a_failing_request_takes_no_site_down(host, failing):
    host.failing, host.paths = failing, []
    await until(lambda: host.paths.count("/v1.41/networks") >= 2)
    assert set(host.history) == {"ab"}
    assert bool(host.engine.problem) == ("/containers/json" in failing)
    host.podman.stop("a")
    host.start("c")
    host.podman.containers["c"]["Image"] = "i"
    await host.until_ready("bc")


async def test_neither_a_refresh_nor_a_reconnection_needs_info(host):
    host.podman.locked_paths, host.paths = ("/info",), []
    host.podman.lock()
    await until(lambda: host.paths.count("/v1.41/networks") >= 2)
    assert "/v1.41/info" not in host.paths
    host.podman.set_down(True)
    await host.until_ready("")
    host.podman.set_down(False)
    await host.until_ready("ab")


async def test_missing_events_are_reported_until_one_arrives(host, monkeypatch):
    monkeypatch.setattr(engine_module, "STABLE_S", 0)
    assert not host.engine.warning
    with monkeypatch.context() as muted:
        muted.setattr(host.podman, "send", lambda *_: None)
        host.start("c")
    await until(lambda: "no event" in host.engine.warning)
    host.start("d")
    await until(lambda: not host.engine.warning)


def test_a_stopping_container_has_not_exited():
    assert read_container(document(state={"Running": False, "Status": "stopping"})).phase is Phase.STOPPING
