"""Adds what a read process has counted to its member's metrics, and to what `kvctl top` shows."""

from __future__ import annotations

import operator
from typing import Any

from kvstore.member.state.meters import StateMeter
from kvstore.shared.meters import Histogram
from kvstore.transport.wire.call_metrics import CallMetrics

Counts = tuple[list[Any], list[Any], dict[tuple[str, str], list[Any]], dict[str, list[Any]]]
"""Of the state, of all connections, by method and client version, and by client address."""
_OF_STATE = ("ranges", "range_seconds")
_OF_CONNECTIONS = ("received_bytes", "sent_bytes")
_OF_METHOD = ("started", "ok", "codes", "handling", "requests")
_OF_HISTOGRAM = ("counts", "sum")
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


def _take(owner: object, names: tuple[str, ...]) -> list[Any]:
    """The values of these attributes, which it sets to zero. A histogram's is a list of its own."""
    taken: list[Any] = []
    for name in names:
        value = getattr(owner, name)
        if isinstance(value, Histogram):
            taken.append(_take(value, _OF_HISTOGRAM))
        elif isinstance(value, tuple):
            taken.append([_take(histogram, _OF_HISTOGRAM) for histogram in value])
        else:
            taken.append(value)
            setattr(owner, name, [0] * len(value) if isinstance(value, list) else value * 0)
    return taken


def _add(owner: object, names: tuple[str, ...], taken: list[Any]) -> None:
    for name, more in zip(names, taken):
        value = getattr(owner, name)
        if isinstance(value, Histogram):
            _add(value, _OF_HISTOGRAM, more)
        elif isinstance(value, tuple):
            for histogram, its in zip(value, more):
                _add(histogram, _OF_HISTOGRAM, its)
        elif isinstance(value, list):
            value[:] = map(operator.add, value, more)
        else:
            setattr(owner, name, value + more)
