"""The recipes as methods of the client."""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

from kvstore.client.arguments import to_bytes
from kvstore.client.recipes import election, singleton
from kvstore.client.recipes._job import Job
from kvstore.client.recipes.barrier import Barrier, DoubleBarrier
from kvstore.client.recipes.counter import Counter
from kvstore.client.recipes.election import Leader, Leadership
from kvstore.client.recipes.group import Group
from kvstore.client.recipes.lock import Lock, ReadLock, Semaphore, WriteLock
from kvstore.client.recipes.queue import PriorityQueue, Queue
from kvstore.client.recipes.registration import Registration
from kvstore.client.recipes.view import View
from kvstore.client.requests import Key
from kvstore.client.rpc._hints import takes_seconds
from kvstore.client.threads import _shutdown
from kvstore.client.threads.cancellation import Resumable
from kvstore.client.threads.owners import stack_of
from kvstore.client.values import ValueClient


class RecipeMethods(ValueClient):
    """The recipe methods of Client. If a holder cannot reach the store for `ttl_s` seconds, other clients can take
    over. `timeout_s` is how long to wait for other holders; None waits indefinitely."""

    async def close(self) -> None:
        """Stops the client's jobs, releases its locks and leadership, cancels all watches and requests, and closes the
        connections. Later calls raise `ClientClosed`, until `async with` opens the client again. A normal
        process exit also stops jobs and releases locks, but `os._exit()` and an unhandled signal do not. Call
        this method in a `multiprocessing` worker, which ends with `os._exit()`.

        A job's function, or a `with` block other than the caller's, is first told that its lock is lost, and has 3
        seconds to end. If it is still running then, or if the store is unreachable, the lock expires after its `ttl_s`
        instead. The whole wait is limited to 4 seconds."""
        await self._close(_shutdown.Closer(stack_of(sys._getframe())))

    async def _close(self, closer: _shutdown.Closer) -> None:
        try:
            await _shutdown.shut_down(self, closer)
        finally:
            await super().close()

    @takes_seconds
    def lock(self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = None) -> Lock:
        """Returns a distributed lock that has one holder at a time.

            async with client.lock("backup") as lock:
                await client.txn([lock.held], [Op.put("last-backup", "today")])

        Entering the block raises `TimeoutError` after `timeout_s`. Leased describes what happens if the lease is
        lost."""
        return Lock(self, name, ttl_s=ttl_s, timeout_s=timeout_s)

    @takes_seconds
    def read_lock(self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = None) -> ReadLock:
        """Returns a shared lock, which many clients can hold at a time. It excludes holders of the `write_lock()` with
        the same name.

            async with client.read_lock("catalog"):
                page = await client.value("catalog/page")

        A reader waits for writers that requested the lock earlier."""
        return ReadLock(self, name, ttl_s=ttl_s, timeout_s=timeout_s)

    @takes_seconds
    def write_lock(self, name: Key, *, ttl_s: float = 10, timeout_s: float | None = None) -> WriteLock:
        """Returns an exclusive lock that also excludes holders of the `read_lock()` with the same name.

            async with client.write_lock("catalog") as lock:
                await client.txn([lock.held], [Op.put("catalog/page", "2")])

        A writer waits for readers and writers that requested the lock earlier."""
        return WriteLock(self, name, ttl_s=ttl_s, timeout_s=timeout_s)

    @takes_seconds
    def semaphore(
        self, name: Key, limit: int, *, ttl_s: float = 10, timeout_s: float | None = None
    ) -> Semaphore:
        """Returns a semaphore, which has at most `limit` holders at a time.

            async with client.semaphore("downloads", 3):
                print("one of three")

        All clients must use the same limit."""
        return Semaphore(self, name, limit, ttl_s=ttl_s, timeout_s=timeout_s)

    @takes_seconds
    def leadership(
        self, name: Key, value: str | bytes = b"", *, ttl_s: float = 10, timeout_s: float | None = None
    ) -> Leadership:
        """Returns a candidacy in a leader election. Entering the block waits until this process is elected, and the
        process remains the leader until the block exits. Other clients can read the leader's `value`.

            async with client.leadership("scheduler", "host-1") as leadership:
                await leadership.proclaim("host-1, busy")

        A leader that cannot reach the store for `ttl_s` seconds loses its leadership, as described under Leased."""
        return Leadership(self, name, value, ttl_s=ttl_s, timeout_s=timeout_s)

    @takes_seconds
    async def run_as_leader[T](
        self,
        name: Key,
        function: Callable[[Leadership], Awaitable[T]],
        *,
        value: str | bytes = b"",
        ttl_s: float = 10,
    ) -> T:
        """Waits until this process is the leader, runs `function`, and returns its result. Every process that calls
        this method runs the function, one at a time.

            async def report(leadership):
                await client.txn([leadership.held], [Op.put("last-report", "today")])

            await client.run_as_leader("reporter", report)

        The function receives the `Leadership`. When it returns or raises an exception, this process resigns, and the
        next candidate runs its own function. If the leadership was lost, or the exception is a `ClientError` that
        reports an outage or a lost lease, this process campaigns again and calls the function from the start. Any other
        exception is raised. For background work, use `leader_job()` or `periodic_job()`.

        The asyncio client stops the function by canceling it. A thread cannot be canceled, so a synchronous function
        must wait with `leadership.sleep()` or check `leadership.is_held`."""
        return await singleton.run_as_leader(self.leadership(name, value, ttl_s=ttl_s), function)

    @takes_seconds
    def leader_job(
        self,
        name: Key,
        function: Callable[[Leadership], Awaitable[object]],
        *,
        value: str | bytes = b"",
        ttl_s: float = 10,
    ) -> Job:
        """Returns a background job that keeps `function` running in one process at a time.

            async def relay(leadership):
                while True:
                    await leadership.sleep(1)

            job = client.leader_job("relay", relay).start()
            await job.stop()

        Whenever the function returns or raises an exception, this process resigns, and campaigns again after a delay
        that grows from 0.1 to 5 seconds. Errors of the function and of the store are logged, and never end the job."""
        return Job(lambda: self.leadership(name, value, ttl_s=ttl_s), function)

    @takes_seconds
    def periodic_job(
        self,
        name: Key,
        function: Callable[[Leadership], Awaitable[object]],
        *,
        period_s: float,
        value: str | bytes = b"",
        ttl_s: float = 10,
    ) -> Job:
        """Returns a background job that calls `function` at most once per period, across all processes and restarts.

            async def report(leadership):
                await client.txn([leadership.held], [Op.put("last-report", "today")])

            job = client.periodic_job("report", report, period_s=3600).start()
            await job.stop()

        Periods are counted from the Unix epoch, so 3600 means each hour of UTC. As soon as the current period has had
        no run, the leader records the period in the key `NAME/last-period`, and then calls the function.

        - If the function raises an exception, or its process stops or dies, the run is not repeated. The job resumes in
          a later period. Errors are logged, and pass the leadership on, as in `leader_job()`.
        - A run that outlasts its period delays the next run. Runs overlap only if a function continues after it has
          lost the leadership. Periods that pass during a run or an outage are skipped. A run that takes longer than
          `period_s` is logged, and `status` reports it.
        - The leader's clock determines the period. Clock skew can make a run early or late by that skew, but never
          repeats a period. If the recorded period is more than 10 seconds in the future, the job logs an error until
          that time has come or the key is deleted."""
        return Job(lambda: self.leadership(name, value, ttl_s=ttl_s), function, period_s)

    @takes_seconds
    def exclusive[**Given, T](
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

    @takes_seconds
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

        `get()` waits until a value is available. `Queue.claim()` also keeps the value if its consumer crashes."""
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

    @takes_seconds
    def register(self, key: Key, value: str | bytes = b"", *, ttl_s: float = 10) -> Registration:
        """Returns a key that stays in the store while this process runs, and returns after an outage.

            async with client.register("workers/1", "ready") as me:
                await me.show("busy")

        `start()` registers the key in the background instead, even if the store is not reachable yet."""
        return Registration(self, to_bytes(key), to_bytes(value), ttl_s)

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
