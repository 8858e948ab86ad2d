"""The result of a measurement: the values of each server, one for each turn, and their ratio."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median

KVSTORE, ETCD = "kvstore", "etcd"


@dataclass(frozen=True)
class Figure:
    """One row of the results. unit: "/s" (more is better) or "ms", "s", "MiB" (less is better). values: by server,
    one value for each turn. load: position on the x axis of the group's plot. at_least, aim: the ratio of kvstore to
    its peer that is required, and the one that is aimed for. stated: by server, what an answer guarantees. Only rows
    that also compare other servers have it; these are in a table of their own. when: the day of the measurement, once
    it is published."""

    group: str
    name: str
    unit: str
    values: Mapping[str, Sequence[float]]
    load: float | None = None
    at_least: float | None = None
    aim: float | None = None
    when: str = field(default="", compare=False)
    stated: Mapping[str, str] = field(default_factory=dict)

    @property
    def more_is_better(self):
        return self.unit == "/s"

    def of(self, server):
        return median(self.values[server])

    @property
    def peer(self):
        """The name of what kvstore is compared with: etcd, unless the row has values only for something else."""
        others = [name for name in self.values if name != KVSTORE]
        return others[0] if others and ETCD not in others else ETCD

    @property
    def ratio(self):
        return self.ratio_to(self.peer)

    def ratio_to(self, server):
        """Ratio of the medians, kvstore to the other server. None if only one was measured."""
        if KVSTORE not in self.values or server not in self.values or not self.of(server):
            return None
        return self.of(KVSTORE) / self.of(server)

    @property
    def spread(self):
        return self.spread_to(self.peer)

    def spread_to(self, server):
        """The lowest and the highest ratio in a single turn."""
        if self.ratio_to(server) is None:
            return None
        each = [
            ours / theirs
            for ours, theirs in zip(self.values[KVSTORE], self.values[server], strict=False)
            if theirs
        ]
        return (min(each), max(each)) if len(each) > 1 else None

    @property
    def advantage(self):
        """How many times better kvstore is, for any unit."""
        ratio = self.ratio
        if not ratio:
            return None
        return ratio if self.more_is_better else 1 / ratio

    @property
    def reached(self):
        """Whether the ratio reaches its target. None if there is no target."""
        if self.at_least is None or self.ratio is None:
            return None
        return self.ratio >= self.at_least if self.more_is_better else self.ratio <= self.at_least

    def text(self, server):
        if server not in self.values:
            return "–"
        value = self.of(server)
        digits = 0 if value >= 1000 or self.unit == "MiB" else 1 if value >= 100 else 2
        return f"{value:,.{digits}f}{'' if self.unit == '/s' else ' '}{self.unit}"

    def cells(self):
        """Returns the medians of kvstore and its peer as text. A peer other than etcd is named."""
        ours, theirs = (self.text(name) if name in self.values else "" for name in (KVSTORE, self.peer))
        return ours, theirs if self.peer == ETCD else f"{self.peer}: {theirs}"

    def ratio_text(self, server=None):
        server = server or self.peer
        ratio, spread = self.ratio_to(server), self.spread_to(server)
        if ratio is None:
            return ""
        return f"{_times(ratio)} x" + (
            "" if spread is None else f" ({_times(spread[0])}–{_times(spread[1])})"
        )

    def wanted_text(self):
        if self.at_least is None:
            return ""
        sign = "≥" if self.more_is_better else "≤"
        return f"{sign} {self.at_least:g} x" + ("" if self.aim is None else f", aim {self.aim:g} x")

    def to_json(self):
        return {**asdict(self), "ratio": self.ratio}

    @classmethod
    def from_json(cls, given):
        return cls(**{name: value for name, value in given.items() if name not in ("ratio", "note")})


def _times(ratio):
    return f"{ratio:.2f}" if ratio >= 0.01 else f"{ratio:.3f}"


def percentile(values, share):
    """Returns a percentile by the nearest-rank method; share=0.99 is p99. Raises ValueError without values."""
    if not values:
        raise ValueError("no values")
    rank = math.ceil(round(share * len(values), 6))
    return sorted(values)[max(rank, 1) - 1]
