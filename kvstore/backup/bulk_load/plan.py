"""Divides the steps of a bulk load into batches, and reports their progress."""

import contextlib
import os
import tempfile
from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Any, Self

from kvstore.backup.bulk_load.batches import BLOCKS_PER_RUN, ENTRY_BYTES, Batches, Files, Run
from kvstore.backup.bulk_load.workers import Workers
from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Database, Leaf

BATCH_BYTES = 8 << 20
"""The bytes of etcd's file per batch, including VERSION_BYTES for each version. It bounds a worker's memory."""
VERSION_BYTES = 256
"""The approximate memory that the Python objects of one version take."""
WORKERS_MAX = 3
"""The maximum number of worker processes. More would only wait for their turn to write."""

Progress = Callable[[int], object]
"""Called with the completed part of the load, as a number of bytes between 0 and the size of etcd's database."""


class Plan:
    """One bulk load. Call index(), store_keys() and store_history() in this order."""

    def __init__(self, database: Database, env: Any, tables: list[Any], progress: Progress) -> None:
        self._database = database
        self._progress = progress
        self._source_mtime_ns = os.fstat(database.fileno()).st_mtime_ns
        self._runs: list[Run] = []  # the sorted runs of the external sort, one for each batch of index()
        with contextlib.ExitStack() as stack:
            directory = os.path.dirname(env.path())
            index, runs = (stack.enter_context(tempfile.TemporaryFile(dir=directory)) for _ in range(2))
            files = Files(database.fileno(), index.fileno(), runs.fileno())
            self._workers = Workers(_worker_count(database.size), files, env, tables, BATCH_BYTES)
            stack.callback(self._workers.close)
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def index(self) -> tuple[int, int]:
        """Validates and indexes all versions. Returns their number and the last revision. Raises BadDatabase."""
        last = b""
        for run in self._workers.map(Batches.index, self._revision_ranges()):
            if last and not last < run.first:
                raise BadDatabase(f"keys do not ascend from one leaf to the next: {run.first!r}")
            last = run.last
            self._runs.append(run)
        versions = sum(len(run.entries) for run in self._runs)
        return versions, schema.decode_revision(last)[0] if last else 1

    def store_keys(self, *, with_leases: bool) -> Iterator[tuple[int, list[tuple[int, bytes]]]]:
        """Stores the newest version of each key. Yields the result of Batches.keys() for each batch."""
        first_keys = sorted(key for run in self._runs for key in run.first_keys)
        # Each batch starts at the first key of a block, and covers about as many blocks as one run has.
        lower_bounds = sorted(set(first_keys[::BLOCKS_PER_RUN]))
        batches = (
            (low, high, [_blocks(run, low, high) for run in self._runs], with_leases)
            for low, high in zip(lower_bounds, [*lower_bounds[1:], None])
        )
        for done, result in enumerate(self._workers.map(Batches.keys, batches), 1):
            self._report(1, done / len(lower_bounds))
            yield result

    def store_history(self) -> None:
        """Stores all versions. Raises BadDatabase if etcd's file has changed since index() validated them."""
        batches = ((run.entries,) for run in self._runs)
        for done, _ in enumerate(self._workers.map(Batches.history, batches), 1):
            self._report(2, done / len(self._runs))
        if os.fstat(self._database.fileno()).st_mtime_ns != self._source_mtime_ns:
            raise BadDatabase("the file was modified while it was read: try again when nothing writes to it")

    def _revision_ranges(self) -> Iterator[tuple[list[Leaf], int]]:
        """Yields the leaves of each batch, and the offset of its entries in the index file."""
        bucket = self._database.bucket(schema.KEY)
        assert bucket is not None
        leaves: list[Leaf] = []
        index_offset = size = versions = done_bytes = 0
        for leaf in bucket.leaves():
            start, end, count = leaf
            leaves.append(leaf)
            size += end - start
            versions += count
            if size + VERSION_BYTES * versions >= BATCH_BYTES:
                yield leaves, index_offset
                index_offset, done_bytes = index_offset + ENTRY_BYTES * versions, done_bytes + size
                leaves, size, versions = [], 0, 0
                self._report(0, done_bytes / self._database.size)
        if leaves:
            yield leaves, index_offset

    def _report(self, step: int, fraction: float) -> None:
        """Reports that `fraction` of a step is done. The three steps take about equally long."""
        self._progress(int(self._database.size * (step + fraction) / 3))


def _blocks(run: Run, low: bytes, high: bytes | None) -> list[int]:
    """Returns the boundaries of the run's blocks that may have keys from `low` up to `high`."""
    first = max(0, bisect_left(run.first_keys, low) - 1)
    return run.offsets[first : None if high is None else bisect_left(run.first_keys, high) + 1]


def _worker_count(size: int) -> int:
    """Returns the number of worker processes for a database of `size` bytes. A small database gets none,
    because starting them would take longer than the load."""
    return 0 if size < 2 * BATCH_BYTES else min(os.process_cpu_count() or 1, WORKERS_MAX)
