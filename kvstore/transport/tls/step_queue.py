"""Queues the steps of TLS handshakes for their thread, the newest step first."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor


class StepQueue:
    """Runs one step at a time in `pool`, and continues with the next step without waiting for the event loop."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._waiting: dict[Future[bool], tuple[Callable[[], bool], float]] = {}  # by time of arrival
        self._is_working = False

    @property
    def longest_wait_s(self) -> float:
        """The seconds for which the oldest step has been waiting, or 0 if none is."""
        with self._lock:
            return next((time.monotonic() - arrived_at for _, arrived_at in self._waiting.values()), 0.0)

    def submit(self, step: Callable[[], bool]) -> asyncio.Future[bool]:
        """Returns a future for the step's result. Canceling the future drops the step unless it has started."""
        future: Future[bool] = Future()
        future.add_done_callback(self._forget)
        result = asyncio.wrap_future(future)
        with self._lock:
            self._waiting[future] = step, time.monotonic()
            was_working, self._is_working = self._is_working, True
        if not was_working:
            self._pool.submit(self._run_newest)
        return result

    def _forget(self, future: Future[bool]) -> None:
        with self._lock:
            self._waiting.pop(future, None)

    def _run_newest(self) -> None:
        with self._lock:
            if not self._waiting:
                self._is_working = False
                return
            future, (step, _) = self._waiting.popitem()
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(step())
            except Exception as error:
                future.set_exception(error)
        self._pool.submit(self._run_newest)  # The pool's other tasks run in between.
