"""Calls the function of a synchronous job in a thread, while the job itself runs on the background loop."""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Callable

from kvstore.client.errors import ClientClosed
from kvstore.client.recipes._job import Job, outlast
from kvstore.client.recipes.election import Leadership
from kvstore.client.threads.background_loop import call, run


def start(job: Job, function: Callable[[Leadership], object]) -> None:
    """Starts the job and its thread, unless the job is started already."""
    calls: asyncio.Queue[tuple[Leadership, asyncio.Future[None]] | None] = asyncio.Queue()

    async def call_in_thread(leadership: Leadership) -> None:
        outcome = asyncio.get_running_loop().create_future()
        calls.put_nowait((leadership, outcome))
        try:
            await outlast(outcome)
        except asyncio.CancelledError:
            outcome.exception()  # A function that is told to end usually raises LeaseLost, which needs no log entry.
            raise
        outcome.result()

    def serve() -> None:
        with contextlib.suppress(ClientClosed):  # The process is exiting.
            while request := run(calls.get()):
                leadership, outcome = request
                try:
                    if inspect.iscoroutine(result := function(leadership)):
                        result.close()
                        raise TypeError(f"{function!r} returns a coroutine: use kvstore.client.Client")
                except BaseException as error:
                    call(outcome.set_exception, _for_future(error))
                else:
                    call(outcome.set_result, None)

    def start_job() -> None:
        if runner := job._start(call_in_thread):
            runner.task.add_done_callback(lambda _: calls.put_nowait(None))
        else:
            calls.put_nowait(None)

    # The caller starts the thread, so that under gevent it is a greenlet of the application's hub.
    threading.Thread(target=serve, name="kvstore job", daemon=True).start()
    call(start_job)


def _for_future(error: BaseException) -> Exception:
    """Wraps the exceptions that a future rejects, or that would stop the event loop, such as SystemExit."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    wrapped = RuntimeError(f"the function raised {error!r}")
    wrapped.__cause__ = error
    return wrapped
