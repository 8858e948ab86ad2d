"""Measures how long hosts that join concurrently with one token take until all of them serve a site.

    sudo .venv/bin/python -m benchmarks.cases.hosts.joining [HOSTS]

Each host is a network namespace that runs `kvctl up` without a container engine. The site runs on the first host, which
has the only member, and is served over plain HTTP. All hosts share this machine's cores and memory.
"""

import argparse
import asyncio
import compileall
import contextlib
import os
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import kvstore
from kvstore.client import Client
from kvstore.hosts.conditions import OK, conditions
from kvstore.hosts.store import load
from tools.launcher.hosts import Host, address, isolate, make_bridge
from tools.launcher.process import ProgramFailed, Programs
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import until

MODULE = "benchmarks.cases.hosts.joining"
SITE, PAGE = "shop.example", b"served by the shop"
POLL_S = 0.5
"""Seconds between the requests to one host. More frequent requests would take CPU time from the hosts."""


async def until_serving(host, program, timeout_s):
    """Returns the monotonic time at which the host's proxy delivers the page. Raises ProgramFailed."""
    deadline = time.monotonic() + timeout_s
    while program.status is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(10):
                reader, writer = await asyncio.open_connection(host.address, 80)
                with contextlib.closing(writer):
                    writer.write(f"GET /page HTTP/1.0\r\nHost: {SITE}\r\n\r\n".encode())
                    if (await reader.read()).endswith(PAGE):
                        return time.monotonic()
        await asyncio.sleep(POLL_S)
    raise ProgramFailed(f"{host.name} does not serve the site:\n{program.tail()}")


def usage(hosts):
    """Returns the CPU seconds and the proportional memory in MB of all processes on the hosts. The CPU time includes
    children that have exited."""
    namespaces = {os.readlink(f"/proc/{host.pid}/ns/net") for host in hosts}
    cpu_s = memory_mb = 0.0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.readlink(process / "ns/net") in namespaces:
                ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:15]
                cpu_s += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
                memory_mb += int((process / "smaps_rollup").read_text().split("Pss:")[1].split()[0]) / 1024
    return cpu_s, memory_mb


async def measure(count, timeout_s, directory):
    """Prints the figures for `count` joining hosts. Raises ProgramFailed or AssertionError."""
    first, *others = (Host(f"host{number}", address(number + 2)) for number in range(count + 1))
    (directory / "page").write_bytes(PAGE)
    async with Programs() as programs:

        async def up(host, *flags, **variables):
            words = ["up", f"--dir={directory / host.name}", f"--name={host.name}", "--engine=none"]
            words += ["--listen=:80", *flags]
            variables["KVCTL_CONFIG"] = os.devnull
            return await programs.start(host.name, [*host.enter, *KVCTL, *words], variables)

        async def administer(*words):
            variables = {"KVCTL_CONFIG": str(directory / first.name / "kvctl.yaml")}
            return await programs.start(words[0], [*first.enter, *KVCTL, *words], variables)

        founder, state = await up(first, f"--address={first.address}"), directory / first.name / "up.lock"
        await until(lambda: state.exists() and "ready" in state.read_text().splitlines(), founder.tail, 60)
        server = [sys.executable, "-m", "http.server", "8000", "--directory", str(directory)]
        await administer(
            "announce", "shop", f"--route={SITE}", f"--address={first.address}:8000", "--", *server
        )
        await until_serving(first, founder, timeout_s)
        token_command = await administer("host", "token")
        await token_command.wait_exit()  # Otherwise its CPU time would count toward the baseline.
        token = (await token_command.wait_line(r"^\S{200,}$"))[0]

        cpu_before_s, started_at = usage([first])[0], time.monotonic()
        joiners = [await up(host, KVCTL_JOIN=token) for host in others]
        waits = [until_serving(host, joiner, timeout_s) for host, joiner in zip(others, joiners)]
        times_s = [served_at - started_at for served_at in await asyncio.gather(*waits)]
        print(f"{count} hosts on {len(os.sched_getaffinity(0))} cores")
        print(f"all serve the site after {max(times_s):.1f} s (median {statistics.median(times_s):.1f} s)")

        async with Client(first.address, certs_dir=directory / first.name / "identity/admin") as client:

            async def are_all_ok():
                await asyncio.sleep(POLL_S)
                return Counter(host.condition for host in conditions(await load(client))) == {OK: count + 1}

            await until(are_all_ok, "all hosts report their status", timeout_s)
        print(f"all are listed as ok after {time.monotonic() - started_at:.1f} s")
        cpu_s, memory_mb = usage(others)
        print(f"per joining host: {cpu_s / count:.2f} CPU seconds, {memory_mb / count:.0f} MB")
        print(f"the first host: {usage([first])[0] - cpu_before_s:.2f} CPU seconds")


def main():
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__.splitlines()[0])
    parser.add_argument("hosts", nargs="?", type=int, default=50, help="joining hosts (default: 50)")
    parser.add_argument("--timeout", type=float, default=300, help="seconds to wait for them (default: 300)")
    options = parser.parse_args()
    if options.hosts < 1:
        parser.error("at least one host must join")
    isolate(MODULE)
    make_bridge()
    # An installed package has bytecode. Without it, every process of every host would compile the source.
    compileall.compile_dir(kvstore.__path__[0], quiet=1)
    with tempfile.TemporaryDirectory(prefix="kvstore-joining-") as directory:
        try:
            asyncio.run(measure(options.hosts, options.timeout, Path(directory)))
        except (ProgramFailed, AssertionError) as error:
            sys.exit(str(error))


if __name__ == "__main__":
    main()
