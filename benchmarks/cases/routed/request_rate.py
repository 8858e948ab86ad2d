"""Compares the request rate of the built-in proxy with Caddy's, for small responses on 32 connections.

The proxy under test has one core. wrk and the instance, an nginx that returns a fixed text, share another core. The
proxies are measured alternately, and the result is the median of the ratios. It needs wrk, nginx, caddy and taskset.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

from tests.support.members import running_cluster
from tests.support.programs import KVCTL
from tools.programs import ProgramFailed, Programs, free_ports

NGINX = """daemon off; master_process off; pid nginx.pid; error_log stderr notice;
events {}
http {
    access_log off; keepalive_requests 100000000;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:%d; return 200 "hello\\n"; }
}
"""
CADDY = "{\nadmin off\n}\nhttp://127.0.0.1:%d {\nbind 127.0.0.1\nreverse_proxy 127.0.0.1:%d\n}\n"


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


async def measure(endpoint: str, folder: Path, runs: int, seconds: int) -> list[float]:
    """Returns the ratio of each run."""
    load_core, proxy_core = sorted(os.sched_getaffinity(0))[:2]
    web, builtin, caddy = free_ports(3)
    (folder / "nginx.conf").write_text(NGINX % web)
    (folder / "Caddyfile").write_text(CADDY % (caddy, web))
    environment = {"KVCTL_ENDPOINTS": endpoint, "XDG_CONFIG_HOME": str(folder), "XDG_DATA_HOME": str(folder)}
    announce = [*KVCTL, "announce", "web", f"--address=127.0.0.1:{web}", "--"]
    announce += on_core(load_core, "nginx", "-p", str(folder), "-c", "nginx.conf")
    route = on_core(proxy_core, *KVCTL, "route", "builtin", "--service=web", f"--listen=127.0.0.1:{builtin}")
    run_caddy = on_core(proxy_core, "caddy", "run", "--config", str(folder / "Caddyfile"))
    async with Programs() as programs:
        for name, command, ready in (
            ("nginx", announce, "announced "),
            ("builtin", route, "listening on"),
            ("caddy", run_caddy, "serving initial configuration"),
        ):
            await (await programs.start(name, command, environment)).wait_line(ready)
        for port in (builtin, caddy):
            await rate(load_core, port, 1)  # warms up
        ratios = []
        for run in range(1, runs + 1):
            ours, theirs = await rate(load_core, builtin, seconds), await rate(load_core, caddy, seconds)
            ratios.append(ours / theirs)
            print(f"run {run}/{runs}: built-in {ours:,.0f}/s, Caddy {theirs:,.0f}/s", flush=True)
        return ratios


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.cases.routed.request_rate", description=__doc__
    )
    parser.add_argument("--runs", type=int, default=5, help="runs of each proxy, at least 3 (default: 5)")
    parser.add_argument("--seconds", type=int, default=5, help="duration of a run (default: 5)")
    options = parser.parse_args()
    if options.runs < 3 or options.seconds < 1:
        parser.error("--runs must be at least 3, and --seconds at least 1")
    if missing := [name for name in ("wrk", "nginx", "caddy", "taskset") if not shutil.which(name)]:
        sys.exit(f"not found in PATH: {', '.join(missing)}; install them first")
    if len(os.sched_getaffinity(0)) < 2:
        sys.exit("this benchmark needs two cores, but only one is available")
    with running_cluster("kvstore") as cluster, tempfile.TemporaryDirectory() as folder:
        try:
            ratios = asyncio.run(
                measure(cluster.members[0].endpoint, Path(folder), options.runs, options.seconds)
            )
        except ProgramFailed as error:
            sys.exit(str(error))
    print(
        f"built-in proxy: {statistics.median(ratios):.2f} times Caddy's request rate (median of {len(ratios)})"
    )


if __name__ == "__main__":
    main()
