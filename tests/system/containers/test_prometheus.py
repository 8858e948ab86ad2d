"""A real Prometheus discovers a container that is announced by its labels, and drops it when it exits."""

import asyncio

from tests.support.containers import docker
from tests.support.prometheus import running_prometheus
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for


async def test_prometheus_follows_the_start_and_exit_of_a_container(env, clean_engine, tmp_path):
    site_port, metrics_port = free_ports(2)
    labels = {"route": "shop.example", "port": site_port, "shop-metrics.port": metrics_port, "zone": "z1"}
    options = [f"--label=kvstore.{name}={value}" for name, value in labels.items()]
    announcer = await env.kvctl(
        "announcer", "announce", "docker", f"--engine={clean_engine.url}", "--linger=0"
    )
    await announcer.wait_line("the Docker engine runs")
    with running_prometheus(tmp_path, env.endpoint) as active_targets:

        def services():
            targets = active_targets()
            return None if targets is None else {(target["service"], target["zone"]) for target in targets}

        words = ["run", "--detach", "--name=shop", "--network=host", "--no-healthcheck", *options]
        servers = " & ".join(f"python -m http.server {port}" for port in (site_port, metrics_port))
        await docker(clean_engine, *words, "kvstore", "sh", "-c", servers)
        expected = {("shop.example", "z1"), ("shop-metrics", "z1")}
        await asyncio.to_thread(wait_for, lambda: services() == expected, "both targets")

        await announcer.stop()  # the next announcer has to find the container in the engine's list
        announcer = await env.kvctl(
            "announcer", "announce", "docker", f"--engine={clean_engine.url}", "--linger=0"
        )
        await announcer.wait_line("announced shop.example/")
        await announcer.wait_line("announced shop-metrics/")
        await asyncio.to_thread(wait_for, lambda: services() == expected, "both targets")

        await docker(clean_engine, "kill", "shop")
        await asyncio.to_thread(wait_for, lambda: services() == set(), "the removal of the targets")
