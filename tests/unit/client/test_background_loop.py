"""The synchronous client's background thread: results, interrupts, and calls while the program exits."""

import asyncio
import signal
import subprocess
import sys
import threading

import pytest

from kvstore.client.threads import background_loop


async def identity(value):
    await asyncio.sleep(0)
    return value


def test_results_and_errors_reach_the_calling_thread():
    async def fail():
        raise StopAsyncIteration

    async def wait_for_itself():
        background_loop.run(identity(1))

    assert background_loop.run(identity(5)) == 5
    with pytest.raises(RuntimeError, match="wait for itself"):
        background_loop.run(wait_for_itself())
    with pytest.raises(StopAsyncIteration):
        background_loop.run(fail())


def test_an_interrupted_call_is_cancelled_and_cleans_up():
    started, cancelled = threading.Event(), threading.Event()
    interrupts = iter([KeyboardInterrupt])

    async def wait():
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)
            cancelled.set()

    def on_signal(*_):
        for error in interrupts:
            raise error

    def interrupt():
        # Repeat the signal until it is noticed: CPython misses a signal that arrives just before a thread waits.
        started.wait()
        while not cancelled.wait(0.02):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    previous_handler = signal.signal(signal.SIGINT, on_signal)
    thread = threading.Thread(target=interrupt)
    thread.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            background_loop.run(wait())
        assert cancelled.is_set()
        thread.join()
    finally:
        signal.signal(signal.SIGINT, previous_handler)


PROGRAM = """
import atexit
from kvstore.client import ClientClosed, background_loop

async def items():
    yield 1
    yield 2

async def one():
    return "reached"

def late():
    try:
        background_loop.run(one())
    except ClientClosed as error:
        print(error)

atexit.unregister(background_loop._end)
atexit.register(late)  # runs after the client's exit handler
atexit.register(background_loop._end)
atexit.register(lambda: print(background_loop.run(one())))
left_over = background_loop.iterate(items())
print(next(left_over))
"""


def test_program_ends_with_open_watches_and_leases():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=30)
    assert (result.stdout.splitlines(), result.stderr) == (
        ["1", "reached", "the client is closed because the process is exiting"],
        "",
    )
