"""Records who holds a lock or has entered a barrier, for recipe objects that threads or tasks share. A hold is one
caller's attempt to acquire the lock or enter the barrier, from the request until the release. The caller is a thread,
task or greenlet."""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Coroutine
from typing import Any

from kvstore.client.errors import LeaseLost
from kvstore.client.lease import LeaseSession
from kvstore.client.threads.cancellation import race
from kvstore.client.threads.owners import current_owner


class Hold:
    """One caller's request for a lock, or its place in a barrier. Each has its own lease and key."""

    def __init__(self, session: LeaseSession) -> None:
        self.session = session
        self.key = b""
        self.token = 0  # the create revision of the key
        self.is_granted = False
        self.guard: asyncio.Task[None] | None = None  # the task that watches for the deletion of the key
        self.owner = current_owner()
        self.outsiders: weakref.WeakSet[Any] = weakref.WeakSet()
        """The callers whose own hold ended while this hold existed. Holds.current() must not return this hold to
        them."""
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the hold belongs to the parent of this process."""
        return self._pid != os.getpid()

    async def wait_for(self, waiting: Coroutine[Any, Any, None]) -> None:
        """Awaits the coroutine. Raises LeaseLost if the lease is lost first."""

        async def fail_on_loss() -> None:
            await self.session.lost.wait()
            raise LeaseLost("the lease ended while waiting")

        await race(waiting, fail_on_loss())


class Holds:
    """The holds of one recipe object, oldest first. Only the event loop changes them, but any thread may read them."""

    def __init__(self) -> None:
        self._holds: tuple[Hold, ...] = ()

    def add(self, hold: Hold) -> None:
        self._holds = (*self._holds, hold)

    def remove(self, hold: Hold) -> None:
        self._holds = tuple(other for other in self._holds if other is not hold)
        if hold.owner is current_owner():
            for other in self._holds:
                if other.owner is not hold.owner or other.is_inherited:
                    other.outsiders.add(hold.owner)

    def owned(self) -> list[Hold]:
        """Returns the holds that were granted to the caller in this process."""
        owner = current_owner()
        return [
            hold for hold in self._holds if hold.is_granted and hold.owner is owner and not hold.is_inherited
        ]

    def current(self, *, must_exist: bool = False) -> Hold | None:
        """Returns the caller's own granted hold. If the caller has none, returns the oldest granted hold, because one
        thread may release a lock that another thread acquired.

        A caller whose own request has failed or ended gets None instead of another caller's hold, unless `must_exist`
        says that the caller is exiting a block and therefore must have a hold."""
        owner = current_owner()
        holds = [
            hold for hold in self._holds if hold.is_granted and (must_exist or owner not in hold.outsiders)
        ]
        return min(holds, key=lambda hold: (hold.is_inherited, hold.owner is not owner), default=None)
