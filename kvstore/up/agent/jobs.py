"""Runs a job of the agent again after a change, after a failure, or after its period.

Invariant: a change after the job's last read is never missed, because an interrupted watch counts as a change.
"""

import asyncio
import contextlib
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvstore.client import Client, ClientError
from kvstore.client.watch import Resumed, Watch, end_on_resume
from kvstore.shared.system import ticks
from kvstore.up.agent.health import Health

RECONCILE_S = 60.0
"""The most seconds between two reads, as a safety net for changes that cause no event."""
LARGE_FLEET_FACTOR = 10
"""A healthy plain host of a large fleet reads this many times less often."""
TICK_S = 1.0
"""The seconds between two looks at the host's own state, which cost no request."""
SPREAD_S = 0.4
"""The most seconds between an event and its run, so that the hosts of a fleet do not all read at the same moment."""


def until_tick_s() -> float:
    """Returns the seconds until the next tick."""
    return ticks.until_next_s(TICK_S)


@dataclass(frozen=True, kw_only=True)
class Job:
    """Work of the agent, and everything that makes it run again."""

    name: str  # completes the words "cannot …"
    run: Callable[[], Awaitable[int | None]]  # returns the revision that it has read, or None if work is left
    keys: Sequence[str]
    alerts: Sequence[str] = ()  # see Changes
    files: Sequence[Path] = ()
    period_s: float
    poll: Callable[[Changes], Awaitable[bool]]  # returns at each tick whether anything else needs a run
    retry_s: Callable[[], float] = until_tick_s  # the delay after a failure, or if work is left
    wake: asyncio.Event | None = None  # Without it, changes wait for the next tick, and share one run.


async def run_job(
    job: Job, client: Client, health: Health, is_wanted: Callable[[], bool] = lambda: True
) -> None:
    """Runs the job whenever it is due, and records its failures. `is_wanted` is asked before each run."""
    changes = Changes(client, job.keys, job.wake, job.alerts)
    try:
        while is_wanted():
            stamps, revision = list(map(_stamp, job.files)), None
            try:
                revision = await job.run()
            except Exception as error:
                health.fail(job.name, error)
            if revision is None:
                await changes.stop()
                await asyncio.sleep(job.retry_s())
                continue
            health.clear(job.name)
            with health.attempt(job.name):
                await changes.watch_after(revision)
                await _wait_until_due(job, changes, stamps)
    finally:
        await changes.stop()


async def _wait_until_due(job: Job, changes: Changes, stamps: list[object]) -> None:
    due_at = time.monotonic() + job.period_s
    while time.monotonic() < due_at:
        await _pause(job.wake or asyncio.Event())
        # After an interruption, the poll comes first, because it may notice a failure sooner than a run.
        if changes.is_watching() and (changes.is_pending or stamps != list(map(_stamp, job.files))):
            return
        if await job.poll(changes) or changes.is_pending:
            return


async def _pause(wake: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    tick = loop.call_later(until_tick_s(), wake.set)
    try:
        await wake.wait()
    finally:
        tick.cancel()
    if (left_s := tick.when() - loop.time()) > 0:
        await asyncio.sleep(min(left_s, random.uniform(0, SPREAD_S)))
    wake.clear()


def _stamp(path: Path) -> object:
    """Returns a value that changes with a file, or None if the file cannot be read."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


class Changes:
    """Watches keys, of which those that end with a slash are prefixes. Each change sets the event `wake`.
    A deletion under one of the prefixes in `alerts` only updates `changed_at`."""

    def __init__(
        self,
        client: Client,
        keys: Iterable[str],
        wake: asyncio.Event | None = None,
        alerts: Sequence[str] = (),
    ) -> None:
        self._client, self._keys, self._wake = client, [*keys, *alerts], wake or asyncio.Event()
        self._alerts = alerts
        self._watches: dict[Watch, asyncio.Task[None]] = {}
        self._endpoint = client.caller.choice.pinned
        self._read_revision = self._changed_revision = 0
        self.changed_at = 0.0  # the monotonic time of the last event or interruption

    @property
    def is_pending(self) -> bool:
        """Whether the keys may differ from what was last read."""
        return self._changed_revision > self._read_revision or not self.is_watching()

    async def watch_after(self, revision: int) -> None:
        """Records that the client has just read the keys at this revision."""
        if not self.is_watching():
            await self.stop()
            self._endpoint, self._changed_revision = self._client.caller.choice.pinned, 0
            self.changed_at = time.monotonic()
            for key in self._keys:
                is_alert = key in self._alerts
                watch = self._client.watch(
                    key, prefix=key.endswith("/"), start_revision=revision + 1, no_put=is_alert
                )
                watch.on_resumed = end_on_resume
                self._watches[watch] = asyncio.create_task(self._read(watch, is_alert))
        self._read_revision = revision

    async def stop(self) -> None:
        """Ends the watches until the next call of watch_after()."""
        tasks, self._watches = list(self._watches.values()), {}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def is_watching(self) -> bool:
        """Returns whether the watches have run without interruption since watch_after() started them."""
        # The client's requests leave a hung member sooner than its watches would.
        if not self._watches or self._endpoint != self._client.caller.choice.pinned:
            return False
        return not any(
            task.done() or (watch.header.revision and not watch.is_connected)
            for watch, task in self._watches.items()
        )

    async def _read(self, watch: Watch, is_alert: bool) -> None:
        with contextlib.suppress(ClientError, Resumed):  # The job's next run reports a lasting error.
            async with watch:
                async for batch in watch:
                    if batch.events:
                        self.changed_at = time.monotonic()
                    if batch.events and not is_alert:
                        self._changed_revision = max(self._changed_revision, batch.revision)
                        self._wake.set()
