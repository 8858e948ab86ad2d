"""Runs the batches of a bulk load in worker processes, which prepare the batches concurrently and write them
in order.

Each worker opens the database and writes to it, because sending the records to one writer would cost as much as
preparing them. A worker receives a batch, then permission to write, and responds with the result or an exception. It
exits when its connection is closed.
"""

import contextlib
import errno
import gc
import os
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection, Pipe
from typing import Any

from kvstore.backup.bulk_load.batches import Batches, Files
from kvstore.member.child_process import ChildProcess
from kvstore.member.state.storage.disk_room import lmdb_errors
from kvstore.member.state.storage.process import open_environment, open_tables

_TURN = "write"
"""The message that permits a worker to write its batch."""


class Workers:
    """A pool of `count` worker processes. With fewer than two, batches run in this process instead."""

    def __init__(self, count: int, files: Files, env: Any, tables: list[Any], batch_bytes: int) -> None:
        self._local = Batches(files, env, tables, batch_bytes, lambda: None)
        self._processes: dict[Connection, ChildProcess] = {}
        try:
            for _ in range(count if count > 1 else 0):
                parent_end, child_end = Pipe()
                with child_end:
                    numbers = child_end.fileno(), env.info()["map_size"], batch_bytes, *files
                    self._processes[parent_end] = ChildProcess(
                        __name__,
                        env.path(),
                        *map(str, numbers),
                        pass_fds=(child_end.fileno(), *files),
                        is_service=True,
                        is_minimal=True,
                    )
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Kills the workers, which are either idle or working on a load that has failed."""
        self._local.close()
        for connection, process in self._processes.items():
            process.stop()
            connection.close()

    def map(self, method: Callable[..., Any], batches: Iterable[tuple[Any, ...]]) -> Iterator[Any]:
        """Calls a method of Batches with the arguments of each batch, and yields the results in order. Raises what
        the method raises, and OSError if a worker dies."""
        if not self._processes:
            yield from (method(self._local, *arguments) for arguments in batches)
            return
        remaining_batches = iter(batches)
        busy_workers: deque[Connection] = deque()
        for worker, arguments in zip(self._processes, remaining_batches):
            self._send(worker, (method, arguments))
            busy_workers.append(worker)
        if busy_workers:
            self._send(busy_workers[0], _TURN)
        while busy_workers:
            next_batch = next(remaining_batches, None)
            worker = busy_workers.popleft()
            result = self._receive(worker)
            if busy_workers:
                self._send(busy_workers[0], _TURN)
            if next_batch is not None:
                self._send(worker, (method, next_batch))
                busy_workers.append(worker)
            yield result

    def _send(self, worker: Connection, message: object) -> None:
        with contextlib.suppress(ConnectionError):  # _receive() reports why the worker has exited
            worker.send(message)

    def _receive(self, worker: Connection) -> Any:
        try:
            result = worker.recv()
        except EOFError, OSError:
            status = self._processes[worker].popen.wait()
            reason = f"exited with status {status}" if status >= 0 else f"was killed by signal {-status}"
            advice = ": is there enough memory?" if status == -signal.SIGKILL else ""
            raise OSError(errno.ECHILD, f"a worker process {reason}{advice}") from None
        if isinstance(result, Exception):
            raise result
        return result


def main() -> None:
    """argv: database path, the connection's descriptor, map size in bytes, batch size in bytes, and Files."""
    gc.disable()  # batches create millions of tuples, but no cycles
    path = sys.argv[1]
    descriptor, map_bytes, batch_bytes, *files = map(int, sys.argv[2:])
    parent, has_turn = Connection(descriptor), False

    def await_turn() -> None:
        nonlocal has_turn
        if not has_turn:
            parent.recv()
            has_turn = True

    with contextlib.suppress(EOFError, ConnectionError):  # the parent has exited
        try:
            with lmdb_errors(os.path.dirname(path)):
                env = open_environment(path, map_bytes=map_bytes, sync=False)
                batches = Batches(Files(*files), env, open_tables(env, create=False), batch_bytes, await_turn)
                while True:
                    method, arguments = parent.recv()
                    has_turn = False
                    result = method(batches, *arguments)
                    await_turn()
                    parent.send(result)
        except Exception as error:
            parent.send(error)
