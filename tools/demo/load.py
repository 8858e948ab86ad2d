"""Load generators: HTTP requests through a proxy, and writes to the store. Both count what succeeded and failed."""

import asyncio
import contextlib
import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from time import time

import aiohttp

from kvstore.client import Client, ClientError
from kvstore.client.errors import OutcomeUnknown

WRITES = "demo/writes/"
PROBE_INTERVAL_S = 0.02


@dataclass(slots=True)
class RequestLoad:
    """Several clients that send GET requests one after another, each on its own connection. Only requests sent during
    counting() are counted."""

    url: str
    client_count: int = 4
    pause_s: float = 0.002
    host: str = ""  # replaces the host of the URL in the Host header
    ok_count: int = 0
    failures: list[str] = field(default_factory=list)
    first_responses: dict[str, float] = field(default_factory=dict)  # the Unix time by instance
    _is_counting: bool = False
    _responded: asyncio.Event = field(default_factory=asyncio.Event)

    @contextmanager
    def counting(self) -> Iterator[None]:
        self._is_counting, self.ok_count, self.failures = True, 0, []
        try:
            yield
        finally:
            self._is_counting = False

    async def run(self) -> None:
        timeout = aiohttp.ClientTimeout(total=10)
        connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
            await asyncio.gather(*(self._one_client(session) for _ in range(self.client_count)))

    async def first_response(self, name: str, timeout_s: float = 10.0) -> float:
        async with asyncio.timeout(timeout_s):
            while name not in self.first_responses:
                self._responded.clear()
                await self._responded.wait()
        return self.first_responses[name]

    async def _one_client(self, session: aiohttp.ClientSession) -> None:
        while True:
            is_counted = self._is_counting
            failure = ""
            try:
                async with session.get(
                    self.url, headers={"Host": self.host} if self.host else None
                ) as response:
                    name = (await response.text()).strip()
                    if response.status != 200:
                        failure = f"status {response.status}: {name}"
            except (aiohttp.ClientError, OSError, TimeoutError) as problem:
                failure = f"{type(problem).__name__}: {problem}"
            if not failure and name not in self.first_responses:
                self.first_responses[name] = time()
                self._responded.set()
            if is_counted and failure:
                self.failures.append(failure)
            elif is_counted:
                self.ok_count += 1
            await asyncio.sleep(self.pause_s)


@dataclass(slots=True)
class WriteLoad:
    """Several writers that put each key once. A write that certainly had no effect is retried, but a write whose
    outcome is unknown is not."""

    client: Client
    writer_count: int = 4
    acknowledged: dict[str, str] = field(default_factory=dict)  # key -> value
    unknown: dict[str, str] = field(default_factory=dict)  # key -> value, for writes of unknown outcome
    rejected_count: int = 0
    _acknowledged_at: list[tuple[float, float]] = field(default_factory=list)  # (sent at, acknowledged at)
    _acknowledgement: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self) -> None:
        await asyncio.gather(*(self._one_writer(number) for number in range(self.writer_count)))

    async def _one_writer(self, writer: int) -> None:
        for number in itertools.count():
            key, value = f"{WRITES}{writer}/{number:06d}", f"value {writer} {number}"
            is_settled = False
            while not is_settled:
                is_settled = await self._write(key, value)
                await asyncio.sleep(0.002 if is_settled else 0.01)

    async def _write(self, key: str, value: str) -> bool:
        """Returns False if the write had no effect."""
        sent_at = time()
        try:
            await self.client.put(key, value)
        except OutcomeUnknown:
            self.unknown[key] = value
        except ClientError:
            self.rejected_count += 1
            return False
        else:
            self.acknowledged[key] = value
            self._acknowledged_at.append((sent_at, time()))
            self._acknowledgement.set()
        return True

    async def first_after(self, moment: float, timeout_s: float) -> float | None:
        """Returns the seconds from `moment` to the first acknowledgement of a write that was sent after it. Starts
        another write every PROBE_INTERVAL_S, because all writers may be waiting for responses from a dead leader."""
        probes: set[asyncio.Task[bool]] = set()
        try:
            for number in range(int(timeout_s / PROBE_INTERVAL_S)):
                delays = [
                    acknowledged - moment for sent, acknowledged in self._acknowledged_at if sent >= moment
                ]
                if delays:
                    return min(delays)
                probes.add(asyncio.ensure_future(self._write(f"{WRITES}probe/{number:06d}", "probe")))
                self._acknowledgement.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PROBE_INTERVAL_S):
                        await self._acknowledgement.wait()
            return None
        finally:
            if probes:
                await asyncio.wait(probes)


async def stored_writes(client: Client, *, serializable: bool = False) -> dict[str, str]:
    """Reads all written keys. With `serializable`, they come from the local state of the client's member."""
    response = await client.get(WRITES, prefix=True, serializable=serializable)
    return {kv.key.decode(): kv.value.decode() for kv in response.kvs}
