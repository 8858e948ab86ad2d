"""The load that `kvctl check` generates, and its measurements."""

import asyncio
import contextlib
import math
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace

from kvstore import client as aio
from kvstore.cli.failures import INVALID_INPUT, CommandFailed
from kvstore.cli.options import Settings

KEY_BYTES = 256
MAX_CONNECTIONS = 16
LAG_INTERVAL_S = 0.02
VALUE = bytes(1024)


@dataclass(frozen=True)
class Load:
    """A load of puts: how many clients, how fast and for how long."""

    clients: int
    puts_per_second: int = 0  # 0: as fast as possible
    duration_s: float = math.inf
    puts: int = 0  # total number of puts; 0: limited only by duration_s
    key_bytes: int = KEY_BYTES
    value: bytes = VALUE

    def divided(self, count: int) -> list[Load]:
        """Splits the load into equal parts, rounded up."""
        part = replace(
            self, clients=-(-self.clients // count), puts_per_second=-(-self.puts_per_second // count)
        )
        return [part] * count


@dataclass
class Outcome:
    """The measurements of one process, or of all together."""

    elapsed_s: float = 0.0
    latencies_s: list[float] = field(default_factory=list)  # of successful puts
    errors: Counter[str] = field(default_factory=Counter)  # by message
    lag_s: float = 0.0  # average delay of this process's event loop: shows whether kvctl was the bottleneck

    def add(self, other: Outcome) -> None:
        """Merges the measurements of a process that ran at the same time."""
        self.elapsed_s = max(self.elapsed_s, other.elapsed_s)
        self.latencies_s += other.latencies_s
        self.errors += other.errors
        self.lag_s = max(self.lag_s, other.lag_s)

    @property
    def puts_per_second(self) -> float:
        return len(self.latencies_s) / self.elapsed_s if self.elapsed_s else 0.0

    @property
    def slowest_s(self) -> float:
        return max(self.latencies_s, default=0.0)

    @property
    def deviation_s(self) -> float:
        """The standard deviation of the latencies."""
        if not self.latencies_s:
            return 0.0
        mean = sum(self.latencies_s) / len(self.latencies_s)
        return math.sqrt(sum((latency - mean) ** 2 for latency in self.latencies_s) / len(self.latencies_s))


class Schedule:
    """Schedules the puts of all clients at an even rate."""

    def __init__(self, load: Load, now: float) -> None:
        self._load = load
        self._start = now
        self._scheduled = 0  # puts so far

    def next_at(self, now: float) -> float | None:
        """Returns the event-loop time in seconds at which to send the next put, or None if the load is complete."""
        load = self._load
        if load.puts and self._scheduled >= load.puts:
            return None
        send_at = now
        if load.puts_per_second:
            send_at = max(now, self._start + self._scheduled / load.puts_per_second)
        if send_at - self._start >= load.duration_s:
            return None
        self._scheduled += 1
        return send_at


async def put_under_load(
    settings: Settings, prefix: bytes, load: Load, progress: Callable[[int, float], None]
) -> Outcome:
    """Writes random keys under prefix. Calls progress with the number of puts and the seconds so far."""
    clock = asyncio.get_running_loop().time
    outcome = Outcome()
    async with contextlib.AsyncExitStack() as stack:
        # load.clients puts run concurrently over a few connections. Either a single connection or a thousand
        # connections would be a bottleneck.
        connections = min(load.clients, MAX_CONNECTIONS)
        clients = [await stack.enter_async_context(settings.client()) for _ in range(connections)]
        started = clock()
        schedule = Schedule(load, started)
        lag_task = asyncio.create_task(_measure_lag(outcome))
        async with asyncio.TaskGroup() as group:
            for number in range(load.clients):
                client = clients[number % connections]
                group.create_task(_run_client(client, prefix, load, schedule, outcome, progress, started))
        outcome.elapsed_s = clock() - started
        lag_task.cancel()
    return outcome


async def put_from_processes(
    settings: Settings, prefix: bytes, load: Load, count: int, progress: Callable[[int, float], None]
) -> Outcome:
    """Runs put_under_load() in several processes, for loads that one process cannot generate."""
    loop = asyncio.get_running_loop()
    outcome = Outcome()
    with ProcessPoolExecutor(count, multiprocessing.get_context("spawn")) as pool:
        started = loop.time()
        futures = [
            loop.run_in_executor(pool, _put_part, settings, prefix, part) for part in load.divided(count)
        ]
        while (await asyncio.wait(futures, timeout=0.2))[1]:
            progress(0, loop.time() - started)
        for future in futures:
            outcome.add(future.result())
    return outcome


def _put_part(settings: Settings, prefix: bytes, load: Load) -> Outcome:
    """Runs one part of the load of put_from_processes(), in a separate process."""
    return asyncio.run(put_under_load(settings, prefix, load, lambda puts, elapsed_s: None))


async def _run_client(
    client: aio.Client,
    prefix: bytes,
    load: Load,
    schedule: Schedule,
    outcome: Outcome,
    progress: Callable[[int, float], None],
    started: float,
) -> None:
    """Runs one client, which sends a put, waits for the response, and sends the next put when it is scheduled."""
    clock = asyncio.get_running_loop().time
    while (send_at := schedule.next_at(clock())) is not None:
        if send_at > clock():
            await asyncio.sleep(send_at - clock())
        key = prefix + os.urandom(10) + bytes(load.key_bytes - 10)
        sent_at = clock()
        try:
            await client.put(key, load.value)
        except aio.ClientError as error:
            outcome.errors[error.message] += 1
        else:
            outcome.latencies_s.append(clock() - sent_at)
        progress(len(outcome.latencies_s), clock() - started)


async def _measure_lag(outcome: Outcome) -> None:
    """Updates outcome.lag_s, the mean time by which a short sleep overruns, until the task is canceled."""
    clock = asyncio.get_running_loop().time
    count, late_s = 0, 0.0
    while True:
        before = clock()
        await asyncio.sleep(LAG_INTERVAL_S)
        count, late_s = count + 1, late_s + clock() - before - LAG_INTERVAL_S
        outcome.lag_s = late_s / count


async def require_empty_prefix(client: aio.Client, prefix: bytes) -> int:
    """Returns the revision of the store. Raises CommandFailed if keys exist under the prefix, because a check deletes
    all keys under the prefix at the end."""
    result = await client.get(prefix, prefix=True, limit=1, keys_only=True)
    if result.kvs:
        prefix_text = prefix.decode("utf-8", "replace")
        raise CommandFailed(
            f"prefix \"{prefix_text}\" has keys. Delete with 'kvctl del --prefix {prefix_text}' first",
            INVALID_INPUT,
        )
    return result.revision
