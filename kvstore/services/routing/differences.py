"""Finds what has changed between two lists of a service's instances, so that only the change needs work. Pure.

Instances are immutable, and every stage of a router passes on the same object for an unchanged instance. Comparing by
identity is therefore sufficient. An equal copy counts as a change, which costs time but gives the same results.
"""

from collections.abc import Sequence
from itertools import compress, count
from operator import is_not

from kvstore.catalog.instance import Instance


def changed_slices(before: Sequence[Instance], after: Sequence[Instance]) -> tuple[slice, slice]:
    """Returns the part of each list that lies between their common start and their common end."""
    shorter = min(len(before), len(after))
    # These iterators run no Python code per instance.
    start = next(compress(count(), map(is_not, before, after)), shorter)
    rest = shorter - start
    end = next(compress(range(rest), map(is_not, reversed(before), reversed(after))), rest)
    return slice(start, len(before) - end), slice(start, len(after) - end)


def difference(
    before: Sequence[Instance], after: Sequence[Instance]
) -> tuple[Sequence[Instance], Sequence[Instance]]:
    """Returns the removed and the added instances. A modified instance has its old form in the first list and its new
    form in the second. Neither argument may contain an object twice."""
    old_slice, new_slice = changed_slices(before, after)
    old, new = before[old_slice], after[new_slice]
    if not old or not new:
        return old, new
    common = set(map(id, old)).intersection(map(id, new))
    return [one for one in old if id(one) not in common], [one for one in new if id(one) not in common]


class LastInstances:
    """Remembers the last list of instances of each service that has any."""

    def __init__(self) -> None:
        self._by_service: dict[str, Sequence[Instance]] = {}

    def replace(
        self, service: str, instances: Sequence[Instance]
    ) -> tuple[Sequence[Instance], Sequence[Instance]]:
        """Stores a service's instances, and returns their difference() from the previous ones."""
        before = self._by_service.pop(service, ())
        if instances:
            self._by_service[service] = tuple(instances)
        return difference(before, instances)
