"""Remembers which instances were stopped on purpose, because a broken connection looks the same after a crash. Pure."""

from typing import Final

from kvstore.catalog.instance import Instance

MAX_STOPS: Final = 4096
"""How many stops are remembered. A stop matters only to the requests that were in progress at that time."""


def run_of(instance: Instance) -> tuple[bytes, int]:
    """Returns what distinguishes an instance from a successor with the same ID."""
    return instance.key, instance.since_ms


class PlannedStops:
    """The latest instances whose announcers have reported the state `stopping`."""

    def __init__(self) -> None:
        self._runs: dict[tuple[bytes, int], None] = {}  # oldest first

    def add(self, instance: Instance) -> None:
        self._runs[run_of(instance)] = None
        if len(self._runs) > MAX_STOPS:
            del self._runs[next(iter(self._runs))]

    def include(self, instance: Instance) -> bool:
        return run_of(instance) in self._runs
