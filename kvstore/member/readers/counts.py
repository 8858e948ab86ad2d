"""Adds what a read process has counted to its member's metrics, and to what `kvctl top` shows."""

from __future__ import annotations

from typing import Any

from kvstore.member.state.meters import StateMeter
from kvstore.shared.meters import Histogram
from kvstore.transport.wire.call_metrics import CallMetrics

Counts = tuple[list[float], list[float], dict[tuple[str, str], list[float]], dict[str, list[float]]]
"""Of the state, of all connections, by method and client version, and by client address."""
_OF_STATE = ("ranges", "range_seconds")
_OF_CONNECTIONS = ("received_bytes", "sent_bytes")
_OF_METHOD = ("started", "ok", "codes", "handling", "requests")
_OF_CLIENT = ("calls", "seconds", "received_bytes", "sent_bytes")


def take(meter: StateMeter, calls: CallMetrics) -> Counts:
    """What was counted since the last time."""
    return (
        _take(meter, _OF_STATE),
        _take(calls, _OF_CONNECTIONS),
        {(each.path, each.version): _take(each, _OF_METHOD) for each in calls.all()},
        {each.address: _take(each, _OF_CLIENT) for each in calls.usages.known.values() if each.seconds},
    )


def add(meter: StateMeter, calls: CallMetrics, counts: Counts) -> None:
    _add(meter, _OF_STATE, counts[0])
    _add(calls, _OF_CONNECTIONS, counts[1])
    for (path, version), numbers in counts[2].items():
        _add(calls.counts(path, version), _OF_METHOD, numbers)
    for address, numbers in counts[3].items():
        _add(calls.usages.of(address), _OF_CLIENT, numbers)


def _take(owner: object, names: tuple[str, ...]) -> list[float]:
    taken: list[float] = []
    _change(owner, names, lambda number: taken.append(number) or number * 0)  # type: ignore[func-returns-value]
    return taken


def _add(owner: object, names: tuple[str, ...], numbers: list[float]) -> None:
    more = iter(numbers)
    _change(owner, names, lambda number: number + next(more))


def _change(owner: object, names: tuple[str, ...], change: Any) -> None:
    """Replaces each number in these attributes, always in the same order."""
    for name in names:
        value = getattr(owner, name)
        if isinstance(value, list):
            value[:] = map(change, value)
        elif isinstance(value, Histogram | tuple):
            for histogram in value if isinstance(value, tuple) else (value,):
                _change(histogram, ("counts", "sum"), change)
        else:
            setattr(owner, name, change(value))
