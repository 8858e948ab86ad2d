"""Records who holds a lock or has entered a barrier, for recipe objects that threads or tasks share. A hold is one
caller's attempt to acquire the lock or enter the barrier, from the request until the release. The caller is a thread,
task or greenlet.

A hold from a `with` statement belongs to that block. The block is identified by its frame, because a generator can
enter it in one thread and exit it in another. A hold from acquire() belongs to the object, so any caller may end it.
"""

from __future__ import annotations

import asyncio
import os
import sys
import weakref
from collections.abc import Coroutine
from types import FrameType
from typing import Any

from kvstore.client.errors import ClientClosed, LeaseLost
from kvstore.client.lease import LeaseSession
from kvstore.client.threads import _shutdown
from kvstore.client.threads.cancellation import race
from kvstore.client.threads.owners import current_owner


class Hold:
    """One caller's request for a lock, or its place in a barrier. Each has its own lease and key."""

    def __init__(self, session: LeaseSession, block: FrameType | None = None) -> None:
        self.session = session
        self.key = b""
        self.token = 0  # the create revision of the key
        self.is_granted = False
        self.guard: asyncio.Task[None] | None = None  # the task that watches for the deletion of the key
        self.owner = current_owner()
        self.block = block  # the frame of the `with` statement, if there is one
        self.frame = block  # the frame of that statement, or of the call of acquire()
        self.loop = asyncio.get_running_loop()
        self.is_released = False
        self.is_taken = False  # whether another caller ended the hold, which its holder sees as a loss
        self.has_left = False  # whether the requests of the release have ended
        self.ending: _shutdown.Ending | None = None
        self.refused: weakref.WeakSet[Any] = weakref.WeakSet()
        """The callers whose own request failed while this hold existed. They do not see this hold as theirs."""
        self.outsiders: weakref.WeakKeyDictionary[Any, FrameType | None] = weakref.WeakKeyDictionary()
        """The callers whose own hold ended while this hold existed, with the frame of their hold. Their release() does
        not break into a block, and from that frame it does nothing."""
        self._ended = asyncio.Event()
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the hold belongs to the parent of this process."""
        return self._pid != os.getpid()

    @property
    def is_lost(self) -> bool:
        return self.is_taken or (not self.is_released and self.session.is_lost)

    def wake(self, *, is_taken: bool) -> None:
        """Tells the holder that the hold is ending. Any thread may call this method."""
        self.is_taken |= is_taken
        _shutdown.call_on(self.loop, self._ended.set)

    async def wait_ended(self) -> None:
        """Waits until the hold is lost or released."""
        await race(self.session.lost.wait(), self._ended.wait())

    async def wait_for(self, waiting: Coroutine[Any, Any, None]) -> None:
        """Awaits the coroutine. Raises LeaseLost if the lease is lost first, or ClientClosed."""

        async def fail_on_loss() -> None:
            await self.wait_ended()
            if self.is_taken:
                raise ClientClosed("the client is closed")
            raise LeaseLost("the lease ended while waiting")

        await race(waiting, fail_on_loss())


class Holds:
    """The holds of one recipe object, oldest first. Only the event loop changes them, but any thread may read them.
    The hold of a block stays here until the block exits, even if it is released earlier."""

    def __init__(self) -> None:
        self._holds: tuple[Hold, ...] = ()

    def add(self, hold: Hold) -> None:
        self._holds = (*self._holds, hold)

    def remove(self, hold: Hold) -> None:
        self._holds = tuple(other for other in self._holds if other is not hold)
        frame, hold.frame, hold.block = hold.frame, None, None  # A frame keeps its variables alive.
        if hold.owner is current_owner():
            for other in self._holds:
                if other.owner is not hold.owner or other.is_inherited:
                    other.outsiders[hold.owner] = frame
                    if not hold.is_granted:
                        other.refused.add(hold.owner)

    def grant(self, hold: Hold) -> None:
        """Marks the hold as granted. A block that released the lock and acquires it again adopts the new hold."""
        hold.is_granted = True
        for old in self._granted():
            if hold.block is None and old.is_released and not old.is_taken and old.owner is hold.owner:
                hold.block = old.block
                self.remove(old)

    def with_token(self, token: int) -> Hold | None:
        return next((hold for hold in self._granted() if hold.token == token), None)

    def count_enclosing(self) -> int:
        """Returns the number of blocks that hold the lock and are on the caller's stack."""
        blocks = [hold.block for hold in self._granted() if not hold.is_released and not hold.is_inherited]
        count = 0
        frame: FrameType | None = sys._getframe()
        while blocks and frame is not None:
            count, frame = count + blocks.count(frame), frame.f_back
        return count

    def of_block(self, block: FrameType | None) -> Hold | None:
        """Returns the hold of the block that is exiting. A wrapper such as ExitStack enters and exits in different
        frames, so it gets the caller's innermost block, or else the oldest hold."""
        holds, owner = self._granted(), current_owner()
        blocks = [hold for hold in holds if hold.block is not None]
        matches = (
            [hold for hold in blocks if hold.block is block]
            or [hold for hold in blocks if hold.owner is owner]
            or [hold for hold in holds if hold.owner is owner]
        )
        return matches[-1] if matches else next(iter(blocks or holds), None)

    def to_release(self, frame: FrameType | None = None) -> Hold | None:
        """Returns the hold that a release() in this frame ends. Another caller's block is the last choice."""
        owner = current_owner()
        return self._closest(
            [
                hold
                for hold in self._granted()
                if owner not in hold.outsiders or (hold.block is None and hold.outsiders[owner] is not frame)
            ]
        )

    def current(self) -> Hold | None:
        """Returns the hold that the lock's properties describe to the caller."""
        owner = current_owner()
        return self._closest([hold for hold in self._granted() if owner not in hold.refused])

    def _granted(self) -> list[Hold]:
        return [hold for hold in self._holds if hold.is_granted]

    @staticmethod
    def _closest(holds: list[Hold]) -> Hold | None:
        owner = current_owner()
        return min(
            holds,
            key=lambda hold: (
                hold.is_inherited,
                hold.owner is not owner,
                hold.is_released,
                hold.block is not None,
            ),
            default=None,
        )
