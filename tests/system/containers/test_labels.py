"""Tests `kvctl announce docker`, which announces containers by their labels, against a real Docker engine."""

import asyncio
import contextlib
import os
import signal

from tests.support.containers import WAIT_S, announced, docker, until_announced
from tests.support.http import fetch
from tools.launcher.ports import free_ports

SERVER = ["kvstore", "python", "-m", "http.server", "--directory=/opt"]


@contextlib.asynccontextmanager
async def running_announcer(env, engine, *options):
    announcer = await env.kvctl(
        "announcer", "announce", "docker", f"--engine={engine.url}", "--linger=0", *options
    )
    await announcer.wait_line("the Docker engine runs")
    yield announcer
    assert await announcer.stop() == 0
    assert await announced(env) == {}


async def run(engine, env, name, *options, command):
    labels = [f"--label=kvstore.service={env.service}"]
    await asyncio.to_thread(
        engine.docker, "run", "--detach", f"--name={name}", "--no-healthcheck", *labels, *options, *command
    )


def is_serving(port):
    return fetch(f"http://127.0.0.1:{port}/", timeout_s=5)[0] == 200


async def test_published_ports_and_host_networking_are_announced(env, clean_engine):
    published_port, host_network_port = free_ports(2)
    await docker(clean_engine, "network", "create", "front")
    async with running_announcer(env, clean_engine):
        published = [
            "--network=front",
            f"--publish=127.0.0.1:{published_port}:8000",
            "--label=kvstore.port=8000",
        ]
        await run(clean_engine, env, "published", *published, "--label=kvstore.check=/", command=SERVER)
        await until_announced(env, **{f"p{published_port}": "ready"})
        assert await asyncio.to_thread(is_serving, published_port)

        host = ["--network=host", f"--label=kvstore.port={host_network_port}"]
        await run(clean_engine, env, "host", *host, command=[*SERVER, str(host_network_port)])
        await until_announced(env, **{f"p{published_port}": "ready", f"p{host_network_port}": "ready"})

        await docker(clean_engine, "kill", "published")
        await until_announced(env, **{f"p{host_network_port}": "ready"})
        await docker(clean_engine, "pause", "host")
        await until_announced(env)
        await docker(clean_engine, "unpause", "host")
        await until_announced(env, **{f"p{host_network_port}": "ready"})


async def test_stopping_container_is_deregistered_before_it_exits(env, clean_engine):
    port = free_ports(1)[0]
    script = "trap 'test -e /tmp/go && exit 0' TERM; while :; do sleep 0.05; done"
    async with running_announcer(env, clean_engine):
        options = ["--network=host", f"--label=kvstore.port={port}", "--label=kvstore.check=none"]
        await run(clean_engine, env, "slow", *options, command=["kvstore", "sh", "-c", script])
        await until_announced(env, **{f"p{port}": "ready"})
        await docker(clean_engine, "kill", "--signal=TERM", "slow")
        await until_announced(env)
        assert await docker(clean_engine, "inspect", "--format", "{{.State.Running}}", "slow") == "true"


async def test_health_check_of_the_image_determines_readiness(env, clean_engine):
    port = free_ports(1)[0]
    options = ["--network=host", f"--label=kvstore.port={port}", f"--label=kvstore.service={env.service}"]
    options += ["--label=kvstore.check=none"]  # The container does not listen.
    options += ["--health-cmd=test -e /tmp/ok", "--health-interval=300ms", "--health-retries=1"]
    async with running_announcer(env, clean_engine, "--show-unready"):
        # Failed checks do not count during the start period, so the state stays "starting".
        options += ["--health-start-period=60s"]
        await docker(clean_engine, "run", "--detach", "--name=checked", *options, "kvstore", "sleep", "600")
        await until_announced(env, **{f"p{port}": "starting"})
        await docker(clean_engine, "exec", "checked", "touch", "/tmp/ok")
        await until_announced(env, **{f"p{port}": "ready"})
        await docker(clean_engine, "exec", "checked", "rm", "/tmp/ok")
        await until_announced(env, **{f"p{port}": "failed"})


async def test_containers_stay_announced_while_the_engine_restarts(env, clean_engine):
    """Running containers stay announced while the engine is down. A container that exits meanwhile is deregistered when
    the engine returns."""
    first, second = free_ports(2)
    async with running_announcer(env, clean_engine) as announcer:
        for name, port in (("one", first), ("two", second)):
            options = ["--network=host", f"--label=kvstore.port={port}"]
            await run(clean_engine, env, name, *options, command=[*SERVER, str(port)])
        await until_announced(env, **{f"p{first}": "ready", f"p{second}": "ready"})
        pid = int(await docker(clean_engine, "inspect", "--format", "{{.State.Pid}}", "two"))
        lines_before = len(announcer.lines)
        await asyncio.to_thread(clean_engine.stop)
        await announcer.wait_line("cannot watch the Docker engine: .*; trying again", start=lines_before)
        assert len(await announced(env)) == 2
        os.kill(pid, signal.SIGKILL)
        await asyncio.to_thread(clean_engine.start)
        await announcer.wait_line("the Docker engine runs", timeout_s=WAIT_S, start=lines_before)
        await until_announced(env, **{f"p{first}": "ready"})
        assert await asyncio.to_thread(is_serving, first)
