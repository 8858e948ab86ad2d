"""Keeps one Caller for each event loop that uses a client, because connections belong to the loop that opened them.

A forked process starts without callers, because the connections that it inherits belong to its parent.
"""

import asyncio
import weakref
from collections.abc import Sequence

from kvstore.client.endpoints import Endpoint, EndpointChoice
from kvstore.client.rpc.caller import Caller
from kvstore.client.rpc.settings import Settings
from kvstore.client.threads import forks


class Callers:
    """The Callers of one client, by event loop."""

    def __init__(self, endpoints: Sequence[Endpoint], settings: Settings) -> None:
        self.endpoints = list(endpoints)
        self._settings = settings
        self._closed = False
        self._by_loop: dict[asyncio.AbstractEventLoop, Caller] = {}
        # The most recently used loop and its Caller. If the loop is None, the next loop adopts that Caller.
        self._last: tuple[asyncio.AbstractEventLoop | None, Caller] = (None, self._make())
        _all_callers.add(self)

    def __reduce__(self) -> tuple[type[Callers], tuple[Sequence[Endpoint], Settings]]:
        """Pickles only the settings, so a client that is copied or sent to another process opens new connections."""
        return Callers, (self.endpoints, self._settings)

    def current(self) -> Caller:
        """Returns the Caller of the running event loop or, if no loop is running, a Caller that the next loop
        adopts."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = None
        last_loop, caller = self._last
        if loop is last_loop:
            return caller
        return self._find(loop)

    async def close(self) -> None:
        """Closes all callers. Those that belong to loops on other threads are closed asynchronously."""
        running = asyncio._get_running_loop()
        if running is None:  # A forked process is exiting an `async with` block inherited from its parent.
            self._closed = True
            return
        current = self.current()
        try:
            if lease_ids := [one for each in self._by_loop.copy().values() for one in each.scratch_lease_ids]:
                await current.revoke_scratch_leases(lease_ids)
        finally:
            await self._close_all(running, current)

    async def _close_all(self, running: asyncio.AbstractEventLoop, current: Caller) -> None:
        self._closed = True
        for loop, caller in self._by_loop.copy().items():
            caller.closed = True
            if loop is running:
                continue
            if loop.is_closed():
                caller.abandon()
            else:
                asyncio.run_coroutine_threadsafe(caller.close(), loop)
        self._by_loop.clear()
        await current.close()

    def reopen(self) -> None:
        """Makes a closed client usable again. Whatever close() has ended stays ended."""
        if self._closed:
            self._closed = False
            self._by_loop, self._last = {}, (None, self._make())

    def _make(self) -> Caller:
        caller = Caller(EndpointChoice(self.endpoints), self._settings)
        caller.closed = self._closed
        return caller

    def _find(self, loop: asyncio.AbstractEventLoop | None) -> Caller:
        forks.notice()
        if loop is None:
            self._last = (None, self._make())
            return self._last[1]
        for closed_loop in [known for known in self._by_loop.copy() if known.is_closed()]:
            if (stale := self._by_loop.pop(closed_loop, None)) is not None:
                stale.abandon()
        caller = self._by_loop.get(loop)
        if caller is None:
            last_loop, unbound = self._last
            caller = self._by_loop[loop] = unbound if last_loop is None else self._make()
        self._last = (loop, caller)
        return caller

    def begin_anew(self) -> None:
        """Called in a forked process: replaces all callers, and drops their connections without closing them."""
        for caller in {*self._by_loop.values(), self._last[1]}:
            caller.disown(self.current)
        _inherited.append(self._by_loop)
        self._by_loop, self._last = {}, (None, self._make())


_all_callers: weakref.WeakSet[Callers] = weakref.WeakSet()
_inherited: list[object] = []
"""The parent process's callers. They stay referenced because their finalizers would use the parent's event loop."""


def _after_fork() -> None:
    for callers in list(_all_callers):
        callers.begin_anew()


forks.in_child(_after_fork)
