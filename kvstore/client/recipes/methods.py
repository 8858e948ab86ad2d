"""The recipes as methods of the client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from kvstore.client.recipes import election, singleton
from kvstore.client.recipes.barrier import Barrier, DoubleBarrier
from kvstore.client.recipes.counter import Counter
from kvstore.client.recipes.election import Leader, Leadership
from kvstore.client.recipes.group import Group
from kvstore.client.recipes.lock import Lock, ReadLock, Semaphore, WriteLock
from kvstore.client.recipes.queue import PriorityQueue, Queue
from kvstore.client.recipes.view import View
from kvstore.client.requests import Key
from kvstore.client.threads.cancellation import Resumable
from kvstore.client.values import ValueClient

T = TypeVar("T")
Given = ParamSpec("Given")


class RecipeMethods(ValueClient):
    """The recipe methods of Client. If a holder cannot reach the store for `ttl_s` seconds, other clients can take
    over. `timeout_s` is how long to wait for other holders; None waits indefinitely."""

    def lock(self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = None) -> Lock:
        """Returns a distributed lock that has one holder at a time.

            async with client.lock("backup") as lock:
                await client.txn([lock.held], [Op.put("last-backup", "today")])

        Entering the block raises `TimeoutError` after `timeout_s`. Leased describes what happens if the lease is
        lost."""
        return Lock(self, name, ttl_s=ttl_s, timeout_s=timeout_s)

    def read_lock(self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = None) -> ReadLock:
        """Returns a shared lock, which many clients can hold at a time. It excludes holders of the `write_lock()` with
        the same name.

            async with client.read_lock("catalog"):
                page = await client.value("catalog/page")

        A reader waits for writers that requested the lock earlier."""
        return ReadLock(self, name, ttl_s=ttl_s, timeout_s=timeout_s)

    def write_lock(self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = None) -> WriteLock:
        """Returns an exclusive lock that also excludes holders of the `read_lock()` with the same name.

            async with client.write_lock("catalog") as lock:
                await client.txn([lock.held], [Op.put("catalog/page", "2")])

        A writer waits for readers and writers that requested the lock earlier."""
        return WriteLock(self, name, ttl_s=ttl_s, timeout_s=timeout_s)

    def semaphore(
        self, name: Key, limit: int, *, ttl_s: float = 10, timeout_s: float | None = None
    ) -> Semaphore:
        """Returns a semaphore, which has at most `limit` holders at a time.

            async with client.semaphore("downloads", 3):
                print("one of three")

        All clients must use the same limit."""
        return Semaphore(self, name, limit, ttl_s=ttl_s, timeout_s=timeout_s)

    def leadership(
        self, name: Key, value: str | bytes = b"", *, ttl_s: float = 10, timeout_s: float | None = None
    ) -> Leadership:
        """Returns a candidacy in a leader election. Entering the block waits until this process is elected, and the
        process remains the leader until the block exits. Other clients can read the leader's `value`.

            async with client.leadership("scheduler", "host-1") as leadership:
                await leadership.proclaim("host-1, busy")

        A leader that cannot reach the store for `ttl_s` seconds loses its leadership, as described under Leased."""
        return Leadership(self, name, value, ttl_s=ttl_s, timeout_s=timeout_s)

    async def run_as_leader(
        self,
        name: Key,
        function: Callable[[Leadership], Awaitable[T]],
        *,
        value: str | bytes = b"",
        ttl_s: float = 10,
    ) -> T:
        """Runs `function` in only one of the processes that call this method, and returns its result.

            async def report(leadership):
                await client.txn([leadership.held], [Op.put("last-report", "today")])

            await client.run_as_leader("reporter", report)

        The method campaigns until this process is elected, and then calls the function with the `Leadership`. If the
        leadership is lost or the store becomes unavailable, the function is stopped and the campaign starts again. Any
        other exception ends the leadership and is raised.

        The asyncio client stops the function by canceling it. A thread cannot be canceled, so a synchronous function
        must wait with `leadership.sleep()` or check `leadership.is_held`."""
        return await singleton.run_as_leader(self.leadership(name, value, ttl_s=ttl_s), function)

    def exclusive(
        self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = 0
    ) -> Callable[[Callable[Given, Awaitable[T]]], Callable[Given, Coroutine[Any, Any, T | None]]]:
        """Returns a decorator for a function whose calls must not overlap, in any process.

            @client.exclusive("import")
            async def import_orders():
                print("importing")

            await import_orders()

        Each call holds the lock `name`. If another call still holds it after `timeout_s`, the function is skipped and
        the call returns None. `timeout_s=None` waits instead. If the lock is lost, the call raises `LeaseLost`: the
        asyncio client cancels the function first, and the synchronous client waits for it to return."""
        return lambda function: singleton.exclusive(
            lambda: self.lock(name, ttl_s=ttl_s, timeout_s=timeout_s), function
        )

    async def leader(self, name: Key) -> Leader | None:
        """Returns the current leader, or None if there is none."""
        return await election.leader(self, name)

    def observe_leader(self, name: Key) -> AsyncIterator[Leader]:
        """Yields the current leader, and yields again whenever the leader or its value changes. Rapid changes may be
        skipped, but the latest state is always delivered."""
        return Resumable(election.observe_leader(self, name))

    def barrier(self, name: Key) -> Barrier:
        """Returns a barrier. One process closes it, and other processes wait until it is opened.

            gate = client.barrier("migration")
            await gate.close()
            await gate.open()
            await gate.wait()  # in other processes: returns once it is open

        The barrier stays closed if the process that closed it exits."""
        return Barrier(self, name)

    def double_barrier(self, name: Key, count: int, *, ttl_s: float = 10) -> DoubleBarrier:
        """Returns a barrier that makes `count` processes enter a block together and leave it together.

            async def work():
                async with client.double_barrier("simulation", 3):
                    print("all three are here")
                print("all three are done")

        A process that crashes leaves when its lease expires, after at most `ttl_s`."""
        return DoubleBarrier(self, name, count, ttl_s=ttl_s)

    def queue(self, name: Key) -> Queue:
        """Returns a first-in, first-out queue. Each value is delivered to one consumer.

            jobs = client.queue("jobs")
            await jobs.put("resize 17.jpg")
            print(await jobs.get())

        `get()` waits until a value is available."""
        return Queue(self, name)

    def priority_queue(self, name: Key) -> PriorityQueue:
        """Returns a queue that delivers the value with the lowest priority number first.

            alerts = client.priority_queue("alerts")
            await alerts.put("disk is slow", priority=5)
            await alerts.put("disk is gone", priority=1)
            print(await alerts.get())  # b'disk is gone'

        Values with the same priority are delivered in the order in which they were added."""
        return PriorityQueue(self, name)

    def counter(self, name: Key) -> Counter:
        """Returns an integer counter that many clients can update concurrently.

            visits = client.counter("visits")
            await visits.add()
            print(await visits.value())

        No change is lost or counted twice."""
        return Counter(self, name)

    def group(self, name: Key) -> Group:
        """Returns a group of processes. A member leaves the group when its block exits or its lease expires.

            workers = client.group("workers")
            async with workers.join("host-1", "idle") as me:
                await me.show("busy")
                print(await workers.members())  # {'host-1': b'busy'}

        A member that loses its connection rejoins automatically."""
        return Group(self, name)

    def view(self, prefix: Key) -> View:
        """Returns an in-memory mapping of the keys with a prefix, which is kept in sync with the store.

            await client.put("config/color", "red")
            async with client.view("config/") as config:
                print(config["config/color"])  # read from memory, without a request

        `View` describes what the mapping contains while the store is unreachable."""
        return View(self, prefix)
