"""The base class of leases, views, group memberships and announcements, which are open inside an `async with` block."""

import asyncio
import os
import weakref
from contextvars import ContextVar
from typing import Any, Self

from kvstore.client.threads import _shutdown
from kvstore.client.threads.cancellation import finish, spawn
from kvstore.client.threads.pickling import ProcessBound
from kvstore.client.threads.turns import Turn
lazy from kvstore.client.threads.background_loop import run

_is_inside_resource: ContextVar[bool] = ContextVar("is_inside_resource", default=False)
"""Whether the running task works for a resource, such as the task that keeps a group membership's lease."""


class Resource(ProcessBound):
    """An asynchronous context manager that threads and tasks can share. The first block to enter opens the resource,
    and the last block to exit closes it, even if that exit is canceled.

    The resource belongs to the process that opened it. Exiting a block that a forked process inherited has no effect
    on the parent. If the process exits normally while the resource is open, the resource is closed."""

    _blocks = 0  # the number of blocks that have been entered and not exited
    _pid = 0  # the process in which the resource is open
    _is_held_in_store = True  # false if there is nothing to give up at exit

    async def _open(self) -> None:
        """Opens the resource. If this method raises an exception, it must leave nothing open."""
        raise NotImplementedError

    async def _close(self) -> None:
        """Closes the resource. This method is not canceled together with its caller."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        async with Turn(id(self)):
            if not self._blocks or self._pid != os.getpid():
                self._is_part = _is_inside_resource.get()
                outside = _is_inside_resource.set(True)
                try:
                    await self._open()
                finally:
                    _is_inside_resource.reset(outside)
                self._pid, self._blocks = os.getpid(), self._inherited_blocks()
                if self._is_held_in_store:
                    self._home_loop = asyncio.get_running_loop()
                    _shutdown.register(self._shut_down, self._closed_with())
            self._blocks += 1
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        if self._pid == os.getpid():
            await finish(self._exit())
        elif self._blocks:
            self._blocks -= 1

    async def _exit(self, *, all_blocks: bool = False) -> None:
        async with Turn(id(self)):
            if self._blocks:
                self._blocks = 0 if all_blocks else self._blocks - 1
                if not self._blocks:
                    try:
                        await self._close()
                    finally:
                        _shutdown.unregister(self._shut_down)

    def _is_process_bound(self) -> bool:
        return self._pid != 0

    def _closed_with(self) -> object:
        """Returns the client whose close() also closes this resource. By default, only the process's exit does."""
        return self

    async def _shut_down(self, closer: object) -> None:
        """Closes the resource although blocks are still open, on its own event loop if that still runs."""
        if not self._home_loop.is_running():
            await self._exit(all_blocks=True)
        elif not self._is_part:  # The resource that this one is a part of closes it, in the right order.
            closing = asyncio.run_coroutine_threadsafe(self._exit(all_blocks=True), self._home_loop)
            await asyncio.wrap_future(closing)

    def _inherited_blocks(self) -> int:
        """Returns the number of the parent's `async with` blocks that keep the resource open in a forked process."""
        return 0


class LocalCopy(Resource):
    """A resource that keeps an in-memory copy of data in the store, such as a view. It only reads the store, so a
    forked process can safely open it again.

    An unpickled object is in the same state as one that a forked process has inherited: if it was open, its first read
    reconnects. It also closes when it is garbage-collected, because a pool's worker receives one with every task."""

    _is_held_in_store = False
    _is_unpickled = False
    _task_loop: asyncio.AbstractEventLoop  # the loop of the task that updates the copy
    _unpicklable: tuple[str, ...] = ("_pid", "_task", "_task_loop", "_original")
    """The attributes that have a meaning only in this process."""

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).copy().items() if name not in self._unpicklable}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _is_unpickled=True)
        weakref.finalize(self, self._for_task()._discard).atexit = False

    def __copy__(self) -> Self:
        copied = super().__copy__()
        if self._is_unpickled:
            vars(copied)["_original"] = self  # The copy depends on this object's task.
        return copied

    def _for_task(self) -> Self:
        """Returns the object that the updating task may refer to. For an unpickled object, that is a second object with
        the same attribute dictionary, so that the task does not prevent the garbage collection of the first."""
        if not self._is_unpickled:
            return self
        alias = object.__new__(type(self))
        alias.__dict__ = self.__dict__
        return alias

    def _discard(self) -> None:
        """Closes the copy without waiting. The garbage collector may call this method in any thread."""

        async def close() -> None:
            await self._exit(all_blocks=True)
            vars(self).clear()  # Reference cycles would keep the client connected until a full collection.

        if self._pid == os.getpid() and not self._task_loop.is_closed():
            self._task_loop.call_soon_threadsafe(lambda: spawn(close()))

    async def _reopen(self) -> None:
        """Opens the resource again. If the store is unavailable, the inherited state stays in use."""
        await self._open()

    def _inherited_blocks(self) -> int:
        return self._blocks

    def _is_detached(self) -> bool:
        """Returns whether the copy is open but nothing updates it, as after a fork or the end of its event loop."""
        return self._blocks > 0 and self._pid != os.getpid()

    def _detach_when_canceled(self, task: asyncio.Task[None]) -> None:
        """Marks the copy as detached if the task that updates it is canceled, as it is when asyncio.run() returns."""
        self._task_loop = task.get_loop()
        task.add_done_callback(self._for_task()._detach)

    def _detach(self, ended: asyncio.Task[None]) -> None:
        if ended.cancelled() and self._blocks and self._pid == os.getpid():
            self._pid = 0

    async def _reattach(self) -> None:
        """Resumes the updates on the running event loop, if necessary."""
        async with Turn(id(self)):
            if self._is_detached():
                await self._reopen()
                self._pid = os.getpid()

    def _before_read(self) -> None:
        """Resumes the updates if necessary. Reads are not coroutines, so this method uses the background loop."""
        if self._is_detached():
            run(self._reattach())
