"""The keys of a prefix in memory, kept up to date."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterator,
    KeysView,
    Mapping,
    Sequence,
    ValuesView,
)
from dataclasses import dataclass
from typing import Self, TypeVar, overload

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.errors import ClientClosed, ClientError, Compacted
from kvstore.client.follower import Follower
from kvstore.client.recipes.decoded import Decoded
from kvstore.client.recipes.snapshots import ViewSnapshot
from kvstore.client.requests import Key
from kvstore.client.results import Event, KeyValue
from kvstore.client.threads.cancellation import Resumable, spawn, stop
from kvstore.client.threads.resource import LocalCopy
from kvstore.client.values import ValueClient
from kvstore.shared.backoff import Backoff

T = TypeVar("T")

HISTORY_LENGTH = 16
"""The number of recent snapshots among which a `Decoded` object looks for the last valid one."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Change:
    """A changed key with its new value. `value` is None if the key was deleted."""

    key: str
    value: bytes | None


class View(LocalCopy, Mapping[str, bytes]):
    """A mapping of every key with a prefix to its value. It tracks the store inside `async with client.view("config/")
    as view`, or from `open()` on. The synchronous client's view also opens itself when it is first read. In a forked
    process, an open view reconnects when it is first read.

    Each read sees the consistent state at one revision, and so does each pass over `items()` or `values()`. To read
    several keys at one revision, take a `snapshot()`.

    While no member is reachable, the view keeps the last known state. After a reconnection or a compaction, it reloads
    the current values, so it also follows a store that was restored or replaced. If the store rejects the watch, for
    example because a permission was revoked, or if the client is closed, reading the view raises that error.
    """

    def __init__(
        self, client: ValueClient, prefix: Key, is_shown: Callable[[KeyValue], bool] = lambda kv: True
    ) -> None:
        self._prefix = to_bytes(prefix)
        self._state = _State(client, self._prefix, is_shown)
        self._task: asyncio.Task[None] | None = None
        self._failure: Exception | None = None
        self._opening_snapshot = self._state.snapshot  # the state when the view was opened

    async def open(self) -> Self:
        """Loads the keys, and keeps the view up to date for the life of the client. Returns the view."""
        return await self.__aenter__()

    def __getitem__(self, key: str) -> bytes:
        return self.snapshot()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def keys(self) -> KeysView[str]:
        """Returns the keys of the current snapshot."""
        return self.snapshot().keys()

    def items(self) -> ItemsView[str, bytes]:
        """Returns the keys and values of the current snapshot."""
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        """Returns the values of the current snapshot."""
        return self.snapshot().values()

    @property
    def revision(self) -> int:
        """The revision of the state that the view shows."""
        self._before_read()
        return self._state.snapshot.revision

    def entry(self, key: str) -> KeyValue | None:
        """Returns the key with its revisions, version and lease, or None if it does not exist."""
        return self.snapshot().entry(key)

    def snapshot(self) -> ViewSnapshot:
        """Returns the current state as an immutable mapping. This takes constant time and no request."""
        self._before_read()
        if self._failure is not None:
            raise self._failure
        if self._task is None:
            raise RuntimeError(
                f"the view of {to_text(self._prefix)!r} is not open: use `async with view` or `await view.open()`"
            )
        return self._state.snapshot

    @overload
    def decoded(self, decoder: type[T]) -> Decoded[T]: ...

    @overload
    def decoded(self, decoder: Callable[[ViewSnapshot], T]) -> Decoded[T]: ...

    def decoded(self, decoder: Callable[..., T]) -> Decoded[T]:
        """Returns the view's content as live settings of your own type.

        `decoder` is a function that takes a `ViewSnapshot`, or a class such as a dataclass or a pydantic model. A class
        gets one field from each key: in a view of `config/`, the key `config/workers` sets the field `workers`."""
        return self._decoded(decoder, self.snapshot)

    def _decoded(self, decoder: Callable[..., T], snapshot: Callable[[], ViewSnapshot]) -> Decoded[T]:
        self._state.keeps_history = True
        return Decoded(decoder, to_text(self._prefix), snapshot, lambda: self._state.history)

    def changes(self) -> AsyncIterator[list[Change]]:
        """Yields the changes since the view was opened, and then each later change after it has been applied to the
        mapping. Each list takes the view from one consistent state to the next. The iterator stops when the view is
        closed, and raises the error if the store rejects the watch."""
        return Resumable(self._changes())

    async def _changes(self) -> AsyncIterator[list[Change]]:
        await self._reattach()
        reader = _Reader()
        self._state.readers.append(reader)
        try:
            start = self._state.snapshot
            if since_opening := _differences(self._opening_snapshot, start):
                yield since_opening
            while True:
                await self._reattach()
                await reader.wait(self._has_ended)
                if not reader.pending:
                    break
                number, changed = reader.pending.popleft()
                if number > start._number:
                    yield changed
            if not isinstance(self._failure, ClientClosed):
                self.snapshot()  # raises the failure
        finally:
            if reader in self._state.readers:
                self._state.readers.remove(reader)

    def _has_ended(self) -> bool:
        return self._failure is not None or (self._task is not None and not self._blocks)

    async def _open(self) -> None:
        await self._state.list_keys()
        self._opening_snapshot = self._state.snapshot
        self._start(is_listed=True)

    async def _reopen(self) -> None:
        # A reader that was waiting belongs to a thread that did not survive the fork.
        self._state.readers = [reader for reader in self._state.readers if not reader.is_waiting]
        try:
            await self._state.list_keys()
        except ClientError as error:
            log.warning("the view of %r shows its last known state: %s", to_text(self._prefix), error)
            self._start(is_listed=False)
        else:
            self._start(is_listed=True)

    async def _close(self) -> None:
        assert self._task is not None, "the view was opened"
        await stop(self._task)
        if isinstance(self._failure, ClientClosed):
            # A closed view stays readable, even if the client was closed before the view.
            self._failure = None
        self._state.wake_readers()

    def _start(self, *, is_listed: bool) -> None:
        self._failure = None
        self._task = spawn(self._follow(is_listed), f"view of {self._prefix!r}")
        self._detach_when_canceled(self._task)

    async def _follow(self, is_listed: bool) -> None:
        try:
            while True:
                if not is_listed:
                    await self._list_when_available()
                try:
                    await self._state.follow()
                except Compacted as error:
                    log.debug("reloading the view of %r: %s", to_text(self._prefix), error)
                is_listed = False
        except Exception as error:  # Raised later, when the view or its changes are read.
            self._failure = error
            self._state.wake_readers()

    async def _list_when_available(self) -> None:
        backoff = Backoff(0.05, 2.0)
        while True:
            try:
                return await self._state.list_keys()
            except ClientError as error:
                if not error.elsewhere:
                    raise
            await asyncio.sleep(backoff.next_s())


class _Reader:
    """The changes that one iterator has not yielded yet, each with the number of the snapshot that it leads to. After a
    fork, the iterator may run on another thread than the view."""

    def __init__(self) -> None:
        self.pending: deque[tuple[int, list[Change]]] = deque()
        self._waiter: asyncio.Future[None] | None = None

    @property
    def is_waiting(self) -> bool:
        return self._waiter is not None

    async def wait(self, has_ended: Callable[[], bool]) -> None:
        """Waits until a change is pending or the view has ended."""
        try:
            while True:
                self._waiter = asyncio.get_running_loop().create_future()
                if self.pending or has_ended():
                    return
                await self._waiter
        finally:
            self._waiter = None

    def wake(self) -> None:
        waiter = self._waiter
        if waiter is not None and not waiter.get_loop().is_closed():
            waiter.get_loop().call_soon_threadsafe(_resolve, waiter)


def _resolve(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class _State(Follower):
    """The content of a view. Each change replaces `snapshot` in one assignment, so readers need no lock."""

    def __init__(self, client: ValueClient, prefix: bytes, is_shown: Callable[[KeyValue], bool]) -> None:
        super().__init__(client, prefix)
        self._is_shown = is_shown
        self.snapshot = ViewSnapshot(0, 0, {})
        self.readers: list[_Reader] = []
        self.keeps_history = False
        self.history: tuple[ViewSnapshot, ...] = ()

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        entries = {to_text(kv.key): kv for kv in kvs if self._is_shown(kv)}
        loaded = ViewSnapshot(revision, self.snapshot._number + 1, entries)
        if changed := _differences(self.snapshot, loaded):
            self._publish(loaded, changed)
        else:
            self.progressed(revision)

    def apply(self, events: Sequence[Event], revision: int) -> None:
        entries: dict[str, KeyValue | None] = {}
        changed = []
        for event in events:
            key = to_text(event.kv.key)
            if event.type == "PUT" and self._is_shown(event.kv):
                entries[key] = event.kv
                changed.append(Change(key, event.kv.value))
            elif entries.get(key, self.snapshot.entry(key)) is not None:
                entries[key] = None
                changed.append(Change(key, None))
        self._publish(self.snapshot._advanced(revision, entries), changed)

    def progressed(self, revision: int) -> None:
        self.snapshot = self.snapshot._advanced(revision, {})

    def wake_readers(self) -> None:
        for reader in self.readers.copy():
            reader.wake()

    def _publish(self, snapshot: ViewSnapshot, changed: list[Change]) -> None:
        if changed and self.keeps_history:
            self.history = (*self.history[1 - HISTORY_LENGTH :], self.snapshot)
        self.snapshot = snapshot
        for reader in self.readers.copy() if changed else ():
            reader.pending.append((snapshot._number, changed))
            reader.wake()


def _differences(before: ViewSnapshot, after: ViewSnapshot) -> list[Change]:
    """Returns the changes between two snapshots. Whole entries are compared, because a store that was replaced may have
    another value at the same revision."""
    deleted = [Change(key, None) for key in before if after.entry(key) is None]
    return deleted + [
        Change(key, kv.value) for key, kv in after._entries().items() if before.entry(key) != kv
    ]
