"""Background jobs, which run in the elected leader and outlast errors."""

import asyncio
import inspect
import logging
import os
import time
from collections.abc import Awaitable, Callable
from typing import Self

from kvstore.client.arguments import to_text
from kvstore.client.errors import ClientClosed, ClientError
from kvstore.client.recipes._life_cycle import LifeStatus
from kvstore.client.recipes._periods import Periods
from kvstore.client.recipes.election import Leadership
from kvstore.client.rpc._hints import WarnsIfUnused
from kvstore.client.threads import _shutdown
from kvstore.client.threads.cancellation import spawn
from kvstore.client.threads.pickling import CloudpickleOnly
from kvstore.shared.backoff import Backoff

log = logging.getLogger("kvstore.client.jobs")
Function = Callable[[Leadership], Awaitable[object]]


class Job(CloudpickleOnly, WarnsIfUnused):
    """A background job from `leader_job()` or `periodic_job()`. `async with` starts it on entry and stops it on exit.
    Closing the client or exiting the process also stops it. A forked process must call `start()` itself.

    When the job is stopped or loses its leadership, the asyncio client cancels the function. The synchronous client
    calls the function in a separate thread, which cannot be canceled, so a long function must wait with
    `leadership.sleep()` or check `leadership.is_held`."""

    def __init__(
        self, candidacy: Callable[[], Leadership], function: Function, period_s: float | None = None
    ) -> None:
        self._candidacy = candidacy
        self._function = function
        self._periods = None if period_s is None else Periods(period_s)
        self._period_s = period_s or 0.0
        self._runner: Runner | None = None
        name = getattr(function, "__name__", type(function).__name__)
        self._unused_warning = (
            f"the job that calls {name} was never started: "
            "use `with job:` (or `async with`), or `job.start()`"
        )

    async def __aenter__(self) -> Self:
        return self.start()

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.stop()

    def _is_process_bound(self) -> bool:
        return self._runner is not None

    def start(self) -> Self:
        """Starts the job unless it is started already, and returns it immediately, even if the store is unavailable."""
        self._start(self._function)
        return self

    async def stop(self) -> None:
        """Stops the job, and waits up to 3 seconds for it to end. The leadership is released when the function has
        ended, and not before."""
        if self._runner is not None and self._runner.pid == os.getpid():
            await self._runner.stop()

    @property
    def status(self) -> LifeStatus:
        """The state of the job in this process. A job that waits behind another leader is also "running". After a
        periodic function has failed here, the state is "retrying" until it succeeds here or a period has passed. It is
        also "retrying", with a `TimeoutError`, while a run here has lasted for more than a period."""
        runner = self._runner
        if runner is None or runner.pid != os.getpid() or runner.task.done():
            return LifeStatus("stopped")
        if runner.failure is not None and runner.status.state == "running":
            error, failed_at = runner.failure
            if time.monotonic() < failed_at + self._period_s:
                return LifeStatus("retrying", error)
        return runner.status

    def _start(self, function: Function) -> Runner | None:
        """Returns the new runner, or None if the job is started already."""
        if self._runner is not None and self.status.state != "stopped" and not self._runner.is_stopping:
            return None
        self._unused_warning = ""
        self._runner = Runner(self._candidacy(), function, self._periods)
        return self._runner


class Runner:
    """The campaigns of a job from one start() until it has stopped."""

    def __init__(self, leadership: Leadership, function: Function, periods: Periods | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._leadership = leadership
        self._function = function
        self._periods = periods
        self._name = to_text(leadership._name)
        self._backoff = Backoff(0.1, 5.0)
        self.pid = os.getpid()
        self.status = LifeStatus("starting")
        # The failure of the last periodic call, with its monotonic time.
        self.failure: tuple[Exception, float] | None = None
        self.is_stopping = False
        self.task = spawn(self._run(), f"job {self._name}")
        leadership._on_queued = self._report_running
        _shutdown.register(self.stop, leadership._client)
        self.task.add_done_callback(lambda _: _shutdown.unregister(self.stop))

    async def stop(self, closer: _shutdown.Closer | None = None) -> None:
        if not self.is_stopping:
            self.is_stopping = True
            if closer is not None and not _shutdown.is_exiting():
                log.info("stopping the job %r, because its client is being closed", self._name)
            _shutdown.call_on(self._loop, self.task.cancel)
        if not await _shutdown.wait_until(lambda: self.task.done() or not self._loop.is_running()):
            log.warning("the job %r is still waiting for its function or for the store", self._name)

    def _report_running(self) -> None:
        self.status = LifeStatus("running")

    def _report_overrun(self, period_s: float) -> None:
        error = TimeoutError(
            f"a run has outlasted the period of {period_s:g} s; no other run starts until it ends"
        )
        self.status = LifeStatus("retrying", error)
        log.warning("the job %r is late: %s", self._name, error)

    async def _run(self) -> None:
        while not self.is_stopping:
            try:
                async with self._leadership:
                    await self._lead()
            except Exception as error:
                if self.is_stopping or (
                    isinstance(error, ClientClosed) and self._leadership._client.caller.closed
                ):
                    return
                self.status = LifeStatus("retrying", error)
                has_trace = not isinstance(error, ClientError)
                log.warning("the job %r failed; retrying: %s", self._name, error, exc_info=has_trace)
            await asyncio.sleep(self._backoff.next_s())

    async def _lead(self) -> None:
        elected_at = self._loop.time()
        try:
            if self._periods is None:
                await self._call()
                return
            while True:
                await self._periods.claim_next(self._leadership)
                overrun = self._loop.call_later(
                    self._periods.length_s, self._report_overrun, self._periods.length_s
                )
                try:
                    await self._call()
                except Exception as error:
                    self.failure = error, time.monotonic()
                    raise
                finally:
                    overrun.cancel()
                    self._report_running()
                self.failure = None
                self._backoff.reset()
        finally:
            if self._loop.time() - elected_at > self._backoff.max_s:
                self._backoff.reset()

    async def _call(self) -> None:
        """Calls the function. Even if this method is canceled, it ends only after the function has ended."""

        async def call() -> None:
            result = self._function(self._leadership)
            if not inspect.isawaitable(result):
                raise TypeError(
                    f"{self._function!r} is not a coroutine function: use kvstore.client.sync.Client"
                )
            await result

        work, loss = spawn(call()), spawn(self._leadership.wait_lost())
        try:
            done, _ = await asyncio.wait((work, loss), return_when=asyncio.FIRST_COMPLETED)
        finally:
            loss.cancel()
            if not work.done():
                if not work.cancelling():
                    work.cancel()
                self._leadership._interrupt()
                await outlast(work)
        if work not in done:
            raise self._leadership._loss()
        if work.cancelled():
            raise RuntimeError("the function was canceled")
        work.result()


async def outlast(future: asyncio.Future[None]) -> None:
    """Waits until the future is done. A cancellation of the caller is raised only then."""
    cancellation = None
    while not future.done():
        try:
            await asyncio.wait((future,))
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
