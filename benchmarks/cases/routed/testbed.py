"""The programs of a measurement: a cluster, announced containers, routers and clients."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.harness.bench import Bench
from tools.launcher.ports import free_ports
from tools.launcher.process import Program, ProgramFailed, Programs
from tools.launcher.routing import Environment

if TYPE_CHECKING:
    from benchmarks.cases.routed.proxies import Proxy

ANSWER_TIMEOUT_S = 60.0
_numbers = itertools.count(1)
LINE_BYTES_MAX = 1 << 24


class LineProcess:
    """A process that reads commands, one a line, and answers each with a line."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, process: Any = None
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._process = process

    @classmethod
    async def run(cls, *command: str, environment: dict[str, str] | None = None) -> LineProcess:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, **(environment or {})},
            limit=LINE_BYTES_MAX,
            start_new_session=True,
        )
        assert process.stdout is not None and process.stdin is not None
        return cls(process.stdout, process.stdin, process)

    @classmethod
    async def at(cls, path: Path, timeout_s: float = 20.0) -> LineProcess:
        """Connects to a process that listens on a Unix socket, as soon as it does. Raises ProgramFailed."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                return cls(*await asyncio.open_unix_connection(str(path)))
            except OSError:
                if time.monotonic() > deadline:
                    raise ProgramFailed(f"no process listens on {path}") from None
                await asyncio.sleep(0.01)

    def send(self, command: str) -> None:
        self._writer.write(f"{command}\n".encode())

    async def read_line(self, timeout_s: float = ANSWER_TIMEOUT_S) -> str:
        try:
            async with asyncio.timeout(timeout_s):
                line = await self._reader.readline()
        except TimeoutError:
            raise ProgramFailed(f"no answer within {timeout_s:g} s") from None
        if not line:
            raise ProgramFailed("the process ended without an answer")
        return line.decode().strip()

    async def request(self, command: str, timeout_s: float = ANSWER_TIMEOUT_S) -> str:
        self.send(command)
        return await self.read_line(timeout_s)

    async def close(self) -> None:
        self._writer.close()
        if self._process is not None:
            try:
                async with asyncio.timeout(5):
                    await self._process.wait()
            except TimeoutError:
                self._process.kill()
                await self._process.wait()


@dataclass(slots=True)
class Container:
    """`kvctl announce --check notify`, and the web server that it has started."""

    name: str
    port: int
    announcer: Program
    server_pid: int
    control: LineProcess

    async def command(self, command: str) -> int:
        """Sends a command of container.py to the server, and returns the time in its answer."""
        return int((await self.control.request(command)).split()[0])

    async def ready(self) -> None:
        """Makes the server ready, and returns when it is announced."""
        await self.command("ready")
        await self.announcer.wait_line(" announced ")

    def kill(self, *, wrapper: bool) -> int:
        """Kills the server's process group. wrapper: kill `kvctl announce` first, so that it cannot withdraw the
        instance. Returns the time just before."""
        at = time.monotonic_ns()
        if wrapper:
            os.kill(self.announcer.pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.server_pid, signal.SIGKILL)
        return at

    async def end(self) -> None:
        """Stops everything that still runs."""
        await self.control.close()
        await self.announcer.stop()
        with contextlib.suppress(OSError):
            if f"container\0{self.name}\0" in Path(f"/proc/{self.server_pid}/cmdline").read_text():
                os.killpg(self.server_pid, signal.SIGKILL)


@dataclass(slots=True)
class Testbed:
    """The cluster of one server, and the programs around it."""

    server: str
    bench: Bench
    folder: Path
    # Two, so that an announcement takes the longest way: follower, leader, follower.
    followers: Sequence[str]

    @classmethod
    def of(cls, bench: Bench, server: str) -> Testbed:
        leader = bench.leaders[server]
        followers = [one.endpoint for one in bench.clusters[server].members if one is not leader]
        folder = bench.folder / f"testbed-{server}"
        folder.mkdir(exist_ok=True)
        return cls(server, bench, folder, followers[:2])

    @property
    def endpoints(self) -> str:
        return ",".join(self.bench.clusters[self.server].endpoints)

    def new_path(self, name: str) -> Path:
        """Returns an unused path. It is short enough for a Unix socket."""
        return self.folder / f"{name}-{next(_numbers)}"

    async def container(self, programs: Programs, proxy: Proxy, name: str, *, port: int = 0) -> Container:
        """Starts a container that is not ready yet."""
        port = port or free_ports(1)[0]
        control = self.new_path("c").with_suffix(".sock")
        module = f"benchmarks.cases.routed.{proxy.driver.kind}container"
        server = [sys.executable, "-m", module, name, str(port), str(control)]
        env = Environment(proxy.service, self.endpoints, programs)
        words = [
            "announce",
            proxy.service,
            "--id",
            name,
            "--address",
            f"127.0.0.1:{port}",
            "--check",
            "notify",
        ]
        words += ["--flips", "0"]  # each round makes the server ready and not ready again
        announcer = await env.kvctl(name, *words, "--", *server)
        pid = int((await announcer.wait_line(r" started .*pid (\d+)"))[1])
        return Container(name, port, announcer, pid, await LineProcess.at(control))


@contextlib.asynccontextmanager
async def client_of(proxy: Proxy, *options: str) -> AsyncIterator[LineProcess]:
    """Starts a client in a separate process."""
    module = f"benchmarks.cases.routed.{proxy.driver.kind}client"
    command = (sys.executable, "-m", module, proxy.address, *options)
    client = await LineProcess.run(*command, environment=proxy.client_environment)
    try:
        yield client
    finally:
        await client.close()


async def request_json(client: LineProcess, word: str) -> dict[str, Any]:
    found = json.loads(await client.request(word))
    assert isinstance(found, dict), found
    return found


def wall_offset_ns() -> int:
    """How far the wall clock is ahead of the monotonic clock."""
    return time.time_ns() - time.monotonic_ns()
