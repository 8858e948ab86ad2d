"""The programs that these tests run on loopback: kvctl, web servers, and clients that send requests."""

import asyncio
import contextlib
import os
import signal
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from tests.support.programs import KVCTL, Programs, free_ports
from tests.support.waiting import until


@dataclass(slots=True)
class Environment:
    """The store and the service that one test uses, and the programs that it starts."""

    service: str
    endpoint: str
    programs: Programs
    webs: dict[str, int] = field(default_factory=dict)  # instance -> pid of its web server

    async def kvctl(self, name, *arguments):
        environment = {"KVCTL_ENDPOINTS": self.endpoint, "PYTHONUNBUFFERED": "1"}
        return await self.programs.start(name, [*KVCTL, *arguments], environment)

    async def announce(self, name, *options, port=0):
        """Starts a web server that answers with its name, under `kvctl announce`. Returns when it is announced."""
        announcer = await self.start_announce(name, *options, port=port)
        await announcer.wait_line("announced ")
        return announcer

    async def start_announce(self, name, *options, port=0):
        port = port or free_ports(1)[0]
        command = [sys.executable, "-m", "kvstore.demo.webserver", name, str(port)]
        words = ["announce", self.service, f"--id={name}", f"--address=127.0.0.1:{port}", "--check=/"]
        announcer = await self.kvctl(name, *words, "--interval=50ms", *options, "--", *command)
        self.webs[name] = int((await announcer.wait_line(r"started .*, pid (\d+)"))[1])
        return announcer

    async def drain(self, name, *options):
        """options: --undo."""
        drain = await self.kvctl("drain", "drain", f"{self.service}/{name}", *options)
        await drain.wait_line("gets new requests again" if options else "drains, until")

    def kill_web(self, name):
        os.kill(self.webs[name], signal.SIGKILL)

    async def builtin(self, *options):
        """Starts the builtin proxy. Returns its URL."""
        proxy = await self.kvctl(
            "proxy", "route", "builtin", f"--service={self.service}", "--listen=127.0.0.1:0", *options
        )
        return f"http://{(await proxy.wait_line('listening on (.*)'))[1]}/"

    def kill_orphans(self):
        """Kills web servers whose announcer was killed."""
        for pid in self.webs.values():
            with contextlib.suppress(ProcessLookupError, OSError):
                if "webserver" in Path(f"/proc/{pid}/cmdline").read_text():
                    os.kill(pid, signal.SIGKILL)


@contextlib.asynccontextmanager
async def environment(service, endpoint):
    made = None
    try:
        async with Programs() as programs:
            made = Environment(service, endpoint, programs)
            yield made
    finally:
        if made is not None:
            made.kill_orphans()


@dataclass(slots=True)
class RequestLoop:
    """A client that sends one request after another, on one connection or each on a new one, and records the
    answers."""

    url: str
    keeps_connection: bool = True
    names: list[str] = field(default_factory=list)  # of the instances that answered, in order
    failures: list[str] = field(default_factory=list)

    async def run(self):
        connector = aiohttp.TCPConnector(limit=1, force_close=not self.keeps_connection)
        async with aiohttp.ClientSession(connector=connector) as session:
            while True:
                try:
                    async with session.get(self.url) as response:
                        text = (await response.text()).strip()
                        if response.status == 200:
                            self.names.append(text)
                        else:
                            self.failures.append(f"{response.status} {text}")
                except (aiohttp.ClientError, OSError) as problem:
                    self.failures.append(repr(problem))
                await asyncio.sleep(0.002)

    async def answered_by(self, *names, count=12):
        """Waits until the last `count` answers came from exactly these instances."""
        await until(
            lambda: set(self.names[-count:]) == set(names),
            lambda: f"answers from {names}, last were {self.names[-count:]}, {self.failures[-3:]}",
        )

    async def until_failing_with(self, text):
        """Waits until a request fails with this text. Earlier ones may fail with others."""
        await until(
            lambda: self.failures[-1:] == [text],
            f"requests fail with {text!r}, last were {self.failures[-3:]}",
        )


async def count_answers(url, count, method="GET"):
    """Sends requests one after another. Returns how many each instance answered, or had another status than 200."""
    found = Counter()
    async with aiohttp.ClientSession() as session:
        for _ in range(count):
            async with session.request(method, url) as answer:
                text = (await answer.text()).strip()
                found[text if answer.status == 200 else str(answer.status)] += 1
    return found


@contextlib.asynccontextmanager
async def sending_requests(url, **options):
    """options: see RequestLoop."""
    answers = RequestLoop(url, **options)
    task = asyncio.ensure_future(answers.run())
    try:
        yield answers
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


@contextlib.asynccontextmanager
async def several_clients(url, count):
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(sending_requests(url)) for _ in range(count)]
