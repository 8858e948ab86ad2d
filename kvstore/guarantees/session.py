"""Runs the workload, and afterward checks that all members report the same history."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.guarantees.history import Violation
from kvstore.guarantees.recording import Recording, RevisionLog
from kvstore.guarantees.traffic import Traffic
from kvstore.pb import etcdserverpb_pb2 as pb

PAUSE_S = 0.1


class Connect(Protocol):
    """Creates a client for these endpoints, or for the whole cluster if none are given."""

    def __call__(self, *endpoints: str) -> Client: ...


class Session:
    """One run of the workload. `traffic.log` collects the revisions, and `recording` collects the clients'
    responses."""

    def __init__(self, traffic: Traffic, recording: Recording, connect: Connect) -> None:
        self.traffic, self.recording, self.connect = traffic, recording, connect
        self.log: RevisionLog = traffic.log
        self._stack = contextlib.AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []

    async def begin(self, client_of: Callable[[int], Client]) -> None:
        """Starts the workload. `client_of` creates the client with a given number."""
        self._start(self.log.follow, await self._stack.enter_async_context(self.connect()))
        for number, (workload, in_flight) in enumerate(self.traffic.workloads()):
            client = await self._stack.enter_async_context(client_of(number))
            self.recording.attach(client, f"c{number}")
            for _ in range(in_flight):
                self._start(workload, client)

    def _start(self, workload: Callable[[Client], Coroutine[Any, Any, None]], client: Client) -> None:
        self._tasks.append(asyncio.create_task(workload(client), name=workload.__name__))

    def check(self) -> None:
        """Raises a Violation if a client has detected a violation or has stopped unexpectedly."""
        for task in self._tasks:
            if task.done():
                error = task.exception()
                if isinstance(error, Violation):
                    raise error
                raise Violation(task.get_name(), f"ended: {error!r}")

    async def end(self, members: Sequence[str], limit_s: float) -> None:
        """Stops the workload, and checks that leases expire, that watches receive all events, and that `members` report
        the same history. Raises Violation if a check does not pass within `limit_s`, and ClientError if no member
        accepts a final write."""
        self.check()
        long_watches = [task for task in self._tasks if task.get_name() in ("follow", "one_watch")]
        await _cancel([task for task in self._tasks if task not in long_watches])
        await self._check_leases_end(limit_s)
        await self._check_watches(limit_s)
        await self.read_again(members, limit_s)
        await _cancel(long_watches)
        self._tasks.clear()

    async def close(self) -> None:
        """Cancels any tasks that a violation has left running, and closes the clients."""
        with contextlib.suppress(Exception):
            await _cancel(self._tasks)
        await self._stack.aclose()

    async def _check_leases_end(self, limit_s: float) -> None:
        """Checks that all leases and locks expire, now that no client renews them."""
        async with self.connect() as client, _time_limit("a lease or a lock does not expire", limit_s):
            self.recording.attach(client, "last")  # the client's name in reports
            while True:
                with contextlib.suppress(ClientError):
                    # The prefix "l" covers the keys of the lease workload (lease/) and the lock workload
                    # (lock).
                    result = await client.get(self.traffic.prefix + b"l", prefix=True)
                    if not any(kv.lease for kv in result.kvs):
                        return
                await asyncio.sleep(PAUSE_S)

    async def _check_watches(self, limit_s: float) -> None:
        """Makes a final write, and checks that every open watch receives it."""
        async with self.connect() as client:
            self.recording.attach(client, "last")
            final_revision = (
                await until_done(lambda: client.put(self.traffic.last_key, b"last"), limit_s)
            ).revision
        async with _time_limit(f"a watch of all keys lacks changes up to revision {final_revision}", limit_s):
            await _until(lambda: self.log.last >= final_revision)
        self.log.is_complete = True
        open_watches = self.recording.open_watches
        async with _time_limit("a watch does not receive the last write", limit_s):
            await _until(
                lambda: all(_has_received(watch.responses, final_revision) for watch in open_watches.values())
            )
        for record in open_watches.values():
            record.complete = True

    async def read_again(self, members: Sequence[str], limit_s: float) -> None:
        """Reads the uncompacted history from each member, and checks that it matches what was seen before."""
        last_revision = self.log.last
        requests = [operation.request for operation in self.recording.operations]
        after_compactions = [
            request.revision + 1 for request in requests if isinstance(request, pb.CompactionRequest)
        ]
        first_revision = max([self.log.first, *after_compactions])
        for member in members:
            async with (
                _time_limit(f"{member} does not return its history", limit_s),
                self.connect(member) as client,
                client.watch(self.log.prefix, prefix=True, start_revision=first_revision) as watch,
            ):
                async for batch in watch:
                    self.log.add(batch.events)
                    if batch.revision >= last_revision:
                        break


async def until_done[T](
    call: Callable[[], Awaitable[T]], limit_s: float, tell: Callable[[str], None] = lambda text: None
) -> T:
    """Retries a call until it succeeds, and raises its last error after `limit_s`. Each error is reported to `tell`."""
    deadline = asyncio.get_running_loop().time() + limit_s
    while True:
        try:
            return await call()
        except ClientError as error:
            tell(f"{call.__name__}: {error!r}")
            if asyncio.get_running_loop().time() > deadline:
                raise
            await asyncio.sleep(PAUSE_S)


async def _until(condition: Callable[[], bool]) -> None:
    while True:
        if condition():
            return
        await asyncio.sleep(PAUSE_S)


def _has_received(responses: Sequence[Any], revision: int) -> bool:
    return any(
        event.kv.mod_revision >= revision for received in responses[-5:] for event in received.response.events
    )


@contextlib.asynccontextmanager
async def _time_limit(text: str, limit_s: float) -> AsyncIterator[None]:
    """Raises a Violation that begins with `text` if the block does not finish within `limit_s`. The violated
    property is named "quiet": once the workload has stopped, the cluster must settle in time."""
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError:
        raise Violation("quiet", f"{text} for {limit_s:.0f} s or more") from None


async def _cancel(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    for outcome in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(outcome, Exception):
            raise outcome
