"""Invariant: a failed HEALTHCHECK counts if, and only if, the application was listening when the probe began."""

import asyncio
import random
import socket

import pytest

from kvstore.services.readiness.docker.habits import DOCKER, PODMAN
from kvstore.services.readiness.docker.listeners import FIRST_RETRY_S, ListenerWatch
from tests.support.depth import scaled
from tests.support.fixtures.docker import document, healthcheck
from tests.support.fixtures.docker_host import DockerHost


def started(retries=1, start_period_s=0, **fields):
    host, check = DockerHost(), healthcheck(retries=retries, start_period_s=start_period_s)
    host.engine.start(document(labels={"kvstore.route": "a.example"}, healthcheck=check, **fields))
    return host


def listen(host, was_refused=True):
    host.settle()
    host.engine.advance(0.1)
    (listener,) = host.containers.awaited_listeners()
    host.containers.set_listening(listener, host.engine.now.timestamp(), was_refused=was_refused)


def is_served(host):
    (instance,) = host.settle()
    return instance.is_ready


@pytest.mark.parametrize("seed", range(scaled(10)))
def test_only_failures_of_a_listening_application_count(seed):
    rng = random.Random(seed)
    host = started(rng.randint(1, 3), rng.choice([0, 60]))
    for _ in range(6):
        for _ in range(rng.randrange(5)):
            host.engine.probe("a", passes=False)
        listen(host)
        assert is_served(host)
        for passes in [False] * rng.randrange(3) + [True] * rng.randrange(2):
            host.engine.probe("a", passes=passes)
            assert is_served(host) == passes
        host.engine.stop("a")
        host.engine.start_again("a")


@pytest.mark.parametrize(
    ("is_podman", "age_s", "expected"), [(False, 0, False), (True, 0, True), (True, 30, False)]
)
def test_without_a_refused_connection_only_podmans_first_probe_is_ignored(is_podman, age_s, expected):
    host = started()
    host.containers.site.habits = PODMAN if is_podman else DOCKER
    host.engine.advance(age_s)
    host.engine.probe("a", passes=False)
    listen(host, was_refused=False)
    assert is_served(host) == expected


async def test_the_watch_notices_when_the_port_opens():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        exposed = {f"{server.getsockname()[1]}/tcp": {}}
        host = started(networks={"front": {"IPAddress": "127.0.0.1"}}, exposed=exposed)
        host.engine.probe("a", passes=False)
        host.settle()
        async with asyncio.timeout(10), asyncio.TaskGroup() as group:
            ListenerWatch(host.containers, lambda: None, group).update()
            for _ in range(5):
                await asyncio.sleep(FIRST_RETRY_S)
                assert not is_served(host)
            server.listen()
        assert is_served(host) and not list(host.containers.awaited_listeners())
