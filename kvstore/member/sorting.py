"""Sorts more items than fit into one step of a job (scheduler.py). Pure.

Each batch of items is added to a sorted list, called a run, and the runs are merged lazily.
"""

import heapq
from bisect import bisect_left
from collections.abc import Iterator
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Any, Final, cast

INSERTED_MAX: Final = 32
"""Batches up to this size use binary insertion. Sort keys may be large and slow to compare, and list.sort() would
compare every key in the run.
"""
_SORT_KEY: Final = itemgetter(0)
_ITEM: Final = itemgetter(1)


def _consume(items: list[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Yields the items and frees each one immediately, because freeing a million at the end would take too long."""
    items.reverse()
    while items:
        yield items.pop()


class Sorted:
    """A sorted collection of (sort key, item) pairs. The sort is stable, even in descending order."""

    def __init__(self, run_size: int, *, descending: bool = False, limit: int = 0) -> None:
        """Batches are added to a run until the run has `run_size` items. A `limit` of 0 keeps all items."""
        self._run_size = run_size
        self._descending = descending
        self._limit = limit
        self.runs: list[list[tuple[Any, Any]]] = []

    def add(self, items: list[tuple[Any, Any]]) -> None:
        """Adds a batch of at most a few thousand items, and takes ownership of the list. Each run keeps at most `limit`
        items."""
        runs, limit = self.runs, self._limit
        run = runs.pop() if runs and len(runs[-1]) < self._run_size else []
        if len(items) <= INSERTED_MAX:
            for item in items:
                run.insert(bisect_left(run, True, key=partial(self._is_after, item[0])), item)
            items = run
        else:
            items = run + items
            items.sort(key=_SORT_KEY, reverse=self._descending)
        if limit:
            del items[limit:]
        runs.append(items)

    def _is_after(self, sort_key: Any, other: tuple[Any, Any]) -> bool:
        return bool(other[0] < sort_key if self._descending else other[0] > sort_key)

    def items(self) -> Iterator[Any]:
        """Returns an iterator over the items in order. It consumes the runs, so it can be used only once."""
        runs = [_consume(run) for run in self.runs]
        # The cast is needed because the type stub of merge() rejects items that can only be compared by a key.
        merged = (
            runs[0]
            if len(runs) == 1
            else cast(Any, heapq.merge)(*runs, key=_SORT_KEY, reverse=self._descending)
        )
        if self._limit:
            merged = islice(merged, self._limit)
        return map(_ITEM, merged)
