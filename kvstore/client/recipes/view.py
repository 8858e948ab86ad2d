"""The keys of a prefix in memory, kept up to date."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Self

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.errors import Compacted
from kvstore.client.requests import Key
from kvstore.client.results import KeyValue
from kvstore.client.values import ValueClient
from kvstore.client.watch import Watch


@dataclass(frozen=True, slots=True)
class Change:
    """A changed key with its new value. `value` is None if the key was deleted."""

    key: str
    value: bytes | None


class View(Mapping[str, bytes]):
    """A mapping of every key with a prefix to its value, for use in `async with client.view("config/") as view`.

    The view always contains the consistent state at `revision`, and tracks the store until the block exits. While no
    member is reachable, it keeps the last known state. If revisions that it has not yet read are compacted, it reloads
    the current values. If the store rejects the watch, for example because a permission was revoked, reading the view
    raises that error.
    """

    def __init__(
        self, client: ValueClient, prefix: Key, is_shown: Callable[[KeyValue], bool] = lambda kv: True
    ) -> None:
        self._client = client
        self._prefix = to_bytes(prefix)
        self._is_shown = is_shown
        self._kvs: dict[str, KeyValue] = {}
        self._task: asyncio.Task[None] | None = None
        self._followers: set[asyncio.Queue[list[Change] | None]] = set()
        self._failure: Exception | None = None
        self._revision = 0
        self._entered: dict[str, int] = {}  # the revision of each key when the block was entered

    async def __aenter__(self) -> Self:
        await self._load()
        self._entered = _revisions(self._kvs)
        self._task = asyncio.create_task(self._follow(), name=f"view of {self._prefix!r}")
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        self._tell(None)

    def __getitem__(self, key: str) -> bytes:
        self._check()
        return self._kvs[key].value

    def __iter__(self) -> Iterator[str]:
        self._check()
        return iter(list(self._kvs))

    def __len__(self) -> int:
        self._check()
        return len(self._kvs)

    @property
    def revision(self) -> int:
        """The revision of the state that the view shows."""
        return self._revision

    def entry(self, key: str) -> KeyValue | None:
        """Returns the key with its revisions, version and lease, or None if it does not exist."""
        self._check()
        return self._kvs.get(key)

    async def changes(self) -> AsyncIterator[list[Change]]:
        """Yields the changes since the block was entered, and then each later change after it has been applied to the
        mapping. Each list takes the view from one consistent state to the next. The iterator stops when the view is
        closed, and raises the error if the store rejects the watch."""
        queue: asyncio.Queue[list[Change] | None] = asyncio.Queue()
        if earlier := self._differences(self._entered):
            queue.put_nowait(earlier)
        if self._task is not None and self._task.done():
            queue.put_nowait(None)
        self._followers.add(queue)
        try:
            while (changed := await queue.get()) is not None:
                yield changed
            self._check()
        finally:
            self._followers.discard(queue)

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _tell(self, changed: list[Change] | None) -> None:
        for queue in self._followers:
            queue.put_nowait(changed)

    async def _load(self) -> None:
        """Reads all keys, and reports the differences from the previous state."""
        found = await self._client.get(self._prefix, prefix=True)
        before = _revisions(self._kvs)
        self._kvs = {to_text(kv.key): kv for kv in found.kvs if self._is_shown(kv)}
        self._revision = found.revision
        if changed := self._differences(before):
            self._tell(changed)

    def _differences(self, before: dict[str, int]) -> list[Change]:
        """Returns the changes relative to `before`, which maps each key to its earlier mod revision."""
        deleted = [Change(key, None) for key in before if key not in self._kvs]
        return deleted + [
            Change(key, kv.value) for key, kv in self._kvs.items() if before.get(key) != kv.mod_revision
        ]

    async def _follow(self) -> None:
        try:
            while True:
                watch = self._client.watch(self._prefix, prefix=True, start_revision=self._revision + 1)
                try:
                    await self._read(watch)
                    return  # the client was closed
                except Compacted:
                    await self._load()
                finally:
                    await watch.cancel()
        except Exception as error:  # Raised later, when the view or its changes are read.
            self._failure = error
            self._tell(None)

    async def _read(self, watch: Watch) -> None:
        async for batch in watch:
            changed = []
            for event in batch.events:
                key = to_text(event.kv.key)
                if event.type == "PUT" and self._is_shown(event.kv):
                    self._kvs[key] = event.kv
                    changed.append(Change(key, event.kv.value))
                elif self._kvs.pop(key, None) is not None:
                    changed.append(Change(key, None))
            self._revision = batch.revision
            if changed:
                self._tell(changed)


def _revisions(kvs: Mapping[str, KeyValue]) -> dict[str, int]:
    return {key: kv.mod_revision for key, kv in kvs.items()}
