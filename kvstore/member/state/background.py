"""Runs the state machine's long work as jobs of the member's scheduler. Pure."""

from collections.abc import Callable

from kvstore.shared.scheduler import Job, Scheduler


class BackgroundWork:
    """One kind of recurring work. At most one job runs for it at a time, and the scheduler gives that job its own share
    of time, as it does for each client."""

    def __init__(
        self, scheduler: Scheduler, step: Callable[[], bool], on_error: Callable[[Exception], None]
    ) -> None:
        """`step` runs one step, and returns whether another should follow. `on_error` receives any exception that
        `step` raises. Such an exception must stop the member, whereas the scheduler would only log it."""
        self._scheduler = scheduler
        self._step = step
        self._on_error = on_error
        self.is_running = False

    def start(self) -> None:
        """Starts the job, unless it is running. The first steps may run before this method returns."""
        if not self.is_running:
            self.is_running = True
            self._scheduler.start(self._run(), client=self)

    def _run(self) -> Job[None]:
        try:
            while self._step():
                yield
        except Exception as error:
            self._on_error(error)
        self.is_running = False
