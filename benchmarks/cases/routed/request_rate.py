"""Compares the request rate of the built-in proxy with Caddy's, for small responses on 32 connections.

The proxy under test has one core. wrk and the instance, an nginx that returns a fixed text, share another core. The
proxies are measured alternately. It needs wrk, nginx, caddy and taskset. If SERVER_PROGRAM is set, the proxy is the
kvctl in the same directory, so that `make bench` measures the compiled build.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks.cases.summary import HEADLINE
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import KVSTORE, Figure
from tools.launcher.cluster import new_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import ProgramFailed, Programs
from tools.launcher.programs import KVCTL

CADDY = "Caddy"
NGINX = """daemon off; master_process off; pid nginx.pid; error_log stderr notice;
events {}
http {
    access_log off; keepalive_requests 100000000;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:%d; return 200 "hello\\n"; }
}
"""
CADDYFILE = "{\nadmin off\n}\nhttp://127.0.0.1:%d {\nbind 127.0.0.1\nreverse_proxy 127.0.0.1:%d\n}\n"


def on_core(core: int, *command: str) -> list[str]:
    return ["taskset", "-c", str(core), *command]


async def rate(core: int, port: int, seconds: int) -> float:
    """Returns requests per second. Raises ProgramFailed if any request fails."""
    command = on_core(core, "wrk", "-t1", "-c32", f"-d{seconds}s", f"http://127.0.0.1:{port}/")
    wrk = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output = (await wrk.communicate())[0].decode()
    found = re.search(r"Requests/sec:\s+([\d.]+)", output)
    if not found or not float(found[1]) or "Non-2xx" in output or "Socket errors" in output:
        raise ProgramFailed(f"requests to port {port} failed:\n{output}")
    return float(found[1])


def proxy_command() -> list[str]:
    """Returns the kvctl command of the build that is measured. Raises ProgramFailed if that build has none."""
    if not (server := os.environ.get("SERVER_PROGRAM")):
        return list(KVCTL)
    kvctl = Path(shutil.which(server) or server).with_name("kvctl")
    if not kvctl.exists():
        raise ProgramFailed(f"{kvctl} does not exist; run `make compiled`, or unset SERVER_PROGRAM")
    return [str(kvctl)]


async def measure(bench: Bench) -> list[Figure]:
    """Starts its own member, so it needs no shared cluster. Raises ProgramFailed."""
    if missing := [name for name in ("wrk", "nginx", "caddy", "taskset") if not shutil.which(name)]:
        raise ProgramFailed(f"not found in PATH: {', '.join(missing)}; install them first")
    if len(os.sched_getaffinity(0)) < 2:
        raise ProgramFailed("this benchmark needs two cores, but only one is available")
    async with Programs() as programs:
        folder = Path(tempfile.mkdtemp(prefix="proxy-", dir=bench.folder))
        cluster = await new_cluster(folder, 1).start(programs)
        values = await rates(bench, cluster.endpoints[0], folder)
    return [
        Figure(
            HEADLINE, "built-in proxy, small responses, 32 connections, one core", "/s", values, at_least=1.5
        )
    ]


async def rates(bench: Bench, endpoint: str, folder: Path) -> dict[str, list[float]]:
    """Returns the request rates of each proxy, one for each turn."""
    load_core, proxy_core = sorted(os.sched_getaffinity(0))[:2]
    web, builtin, caddy = free_ports(3)
    (folder / "nginx.conf").write_text(NGINX % web)
    (folder / "Caddyfile").write_text(CADDYFILE % (caddy, web))
    environment = {"KVCTL_ENDPOINTS": endpoint, "XDG_CONFIG_HOME": str(folder), "XDG_DATA_HOME": str(folder)}
    announce = [*KVCTL, "announce", "web", f"--address=127.0.0.1:{web}", "--"]
    announce += on_core(load_core, "nginx", "-p", str(folder), "-c", "nginx.conf")
    route = on_core(
        proxy_core, *proxy_command(), "route", "builtin", "--service=web", f"--listen=127.0.0.1:{builtin}"
    )
    run_caddy = on_core(proxy_core, "caddy", "run", "--config", str(folder / "Caddyfile"))
    async with Programs() as programs:
        for name, command, ready in (
            ("nginx", announce, "announced "),
            ("builtin", route, "listening on"),
            ("caddy", run_caddy, "serving initial configuration"),
        ):
            await (await programs.start(name, command, environment)).wait_line(ready)
        ports = {KVSTORE: builtin, CADDY: caddy}
        for port in ports.values():
            await rate(load_core, port, 1)  # warms up
        values: dict[str, list[float]] = {name: [] for name in ports}
        for name in bench.alternate(servers=tuple(ports)):
            values[name].append(await rate(load_core, ports[name], bench.size(5, 2)))
            bench.say(f"{name}: {values[name][-1]:,.0f} requests per second")
        return values


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.cases.routed.request_rate", description=__doc__
    )
    parser.add_argument("--turns", type=int, default=5, help="runs of each proxy, at least 3 (default: 5)")
    parser.add_argument("--quick", action="store_true", help="runs of 2 s instead of 5 s")
    options = parser.parse_args()
    if options.turns < 3:
        parser.error("--turns must be at least 3")
    with tempfile.TemporaryDirectory() as folder:
        try:
            [figure] = asyncio.run(measure(Bench(Path(folder), Programs(), options.turns, options.quick)))
        except ProgramFailed as error:
            sys.exit(str(error))
    print(f"built-in proxy: {figure.ratio_text(CADDY)} Caddy's request rate")


if __name__ == "__main__":
    main()
