"""Containers that are announced by their labels: kvctl announce docker, beside a real engine."""

import asyncio
import contextlib
import os
import signal

from tests.support.containers import WAIT_S, announced, docker, until_announced
from tests.support.http import fetch
from tools.launcher.ports import free_ports

SERVER = ["kvstore", "python", "-m", "http.server", "--directory=/opt"]


@contextlib.asynccontextmanager
async def following(env, engine, *options):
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


def answers(port):
    return fetch(f"http://127.0.0.1:{port}/", timeout_s=5)[0] == 200


async def test_published_ports_and_the_hosts_network(env, cleared):
    outside, inside = free_ports(2)
    await docker(cleared, "network", "create", "front")
    async with following(env, cleared):
        published = ["--network=front", f"--publish=127.0.0.1:{outside}:8000", "--label=kvstore.port=8000"]
        await run(cleared, env, "published", *published, "--label=kvstore.check=/", command=SERVER)
        await until_announced(env, **{f"p{outside}": "ready"})
        assert await asyncio.to_thread(answers, outside)

        host = ["--network=host", f"--label=kvstore.port={inside}"]
        await run(cleared, env, "host", *host, command=[*SERVER, str(inside)])
        await until_announced(env, **{f"p{outside}": "ready", f"p{inside}": "ready"})

        await docker(cleared, "kill", "published")
        await until_announced(env, **{f"p{inside}": "ready"})
        await docker(cleared, "pause", "host")
        await until_announced(env)
        await docker(cleared, "unpause", "host")
        await until_announced(env, **{f"p{inside}": "ready"})


async def test_stopping_container_is_withdrawn_before_it_ends(env, cleared):
    port = free_ports(1)[0]
    script = "trap 'test -e /tmp/go && exit 0' TERM; while :; do sleep 0.05; done"
    async with following(env, cleared):
        options = ["--network=host", f"--label=kvstore.port={port}"]
        await run(cleared, env, "slow", *options, command=["kvstore", "sh", "-c", script])
        await until_announced(env, **{f"p{port}": "ready"})
        await docker(cleared, "kill", "--signal=TERM", "slow")
        await until_announced(env)
        assert await docker(cleared, "inspect", "--format", "{{.State.Running}}", "slow") == "true"


async def test_health_check_of_the_image_determines_readiness(env, cleared):
    port = free_ports(1)[0]
    options = ["--network=host", f"--label=kvstore.port={port}", f"--label=kvstore.service={env.service}"]
    options += ["--health-cmd=test -e /tmp/ok", "--health-interval=300ms", "--health-retries=1"]
    async with following(env, cleared, "--show-unready"):
        # Not within its grace at first, so that "starting" can be seen.
        options += ["--health-start-period=60s"]
        await docker(cleared, "run", "--detach", "--name=checked", *options, "kvstore", "sleep", "600")
        await until_announced(env, **{f"p{port}": "starting"})
        await docker(cleared, "exec", "checked", "touch", "/tmp/ok")
        await until_announced(env, **{f"p{port}": "ready"})
        await docker(cleared, "exec", "checked", "rm", "/tmp/ok")
        await until_announced(env, **{f"p{port}": "failed"})


async def test_containers_stay_announced_while_the_engine_restarts(env, cleared):
    """Running containers stay announced while the engine is down. Those that end meanwhile are withdrawn afterwards."""
    first, second = free_ports(2)
    async with following(env, cleared) as announcer:
        for name, port in (("one", first), ("two", second)):
            options = ["--network=host", f"--label=kvstore.port={port}"]
            await run(cleared, env, name, *options, command=[*SERVER, str(port)])
        await until_announced(env, **{f"p{first}": "ready", f"p{second}": "ready"})
        pid = int(await docker(cleared, "inspect", "--format", "{{.State.Pid}}", "two"))
        seen = len(announcer.lines)
        await asyncio.to_thread(cleared.stop)
        await announcer.wait_line("cannot watch the Docker engine: .*; trying again", start=seen)
        assert len(await announced(env)) == 2
        os.kill(pid, signal.SIGKILL)
        await asyncio.to_thread(cleared.start)
        await announcer.wait_line("the Docker engine runs", timeout_s=WAIT_S, start=seen)
        await until_announced(env, **{f"p{first}": "ready"})
        assert await asyncio.to_thread(answers, first)
