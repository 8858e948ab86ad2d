"""The result of a measurement: the value of each run of kvstore and of its peer, and their ratio."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median

KVSTORE, ETCD = "kvstore", "etcd"
NEAR_ZERO = 0.05
"""A peer's value below this, in the unit of its row, has too few digits to divide by."""
EQUAL_WITHIN = 0.1
"""A ratio that differs from 1 by at most this much is reported as equal, because runs vary by as much."""


@dataclass(frozen=True)
class Figure:
    """One row of the results.

    Attributes:
        unit: "/s", for which more is better, or a unit of time or size, for which less is better.
        values: The value of each run, by server.
        at_least: The ratio of kvstore to its peer that is the target, if there is one.
        limit: A target that does not depend on the peer: the worst acceptable median of kvstore, in `unit`. It
            replaces `at_least`.
    """

    group: str
    name: str
    unit: str
    values: Mapping[str, Sequence[float]]
    at_least: float | None = None
    limit: float | None = None

    @property
    def more_is_better(self):
        return self.unit == "/s"

    def of(self, server):
        """Returns the median of a server's runs."""
        return median(self.values[server])

    @property
    def peer(self):
        """The name of what kvstore is compared with."""
        return next((name for name in self.values if name != KVSTORE), ETCD)

    @property
    def ratio(self):
        """The ratio of kvstore's median to its peer's, or None if only one of them was measured."""
        if KVSTORE not in self.values or self.peer not in self.values or not self.of(self.peer):
            return None
        return self.of(KVSTORE) / self.of(self.peer)

    @property
    def spread(self):
        """The lowest and the highest ratio of a single pair of runs, or None without two pairs."""
        pairs = zip(self.values.get(KVSTORE, ()), self.values.get(self.peer, ()), strict=False)
        ratios = [ours / theirs for ours, theirs in pairs if theirs]
        return (min(ratios), max(ratios)) if len(ratios) > 1 else None

    @property
    def reached(self):
        """Whether kvstore reaches the target, or None if there is no target."""
        if self.limit is not None and KVSTORE in self.values:
            return self.of(KVSTORE) >= self.limit if self.more_is_better else self.of(KVSTORE) <= self.limit
        if self.at_least is None or self.ratio is None:
            return None
        return self.ratio >= self.at_least if self.more_is_better else self.ratio <= self.at_least

    def text(self, server):
        value = self.of(server)
        digits = 0 if value >= 1000 or self.unit in ("MiB", "MB") else 1 if value >= 100 else 2
        return f"{value:,.{digits}f}{'' if self.unit == '/s' else ' '}{self.unit}"

    def cells(self):
        """Returns the medians of kvstore and its peer as text. A peer other than etcd is named."""
        ours, theirs = (self.text(name) if name in self.values else "" for name in (KVSTORE, self.peer))
        return ours, theirs if self.peer == ETCD else f"{self.peer}: {theirs}"

    def ratio_text(self):
        """Returns the ratio with its range, or "" if there is no ratio or the peer's value is near zero."""
        if self.ratio is None or self.of(self.peer) < NEAR_ZERO:
            return ""
        if self.spread is None:
            return f"{_times(self.ratio)} x"
        lowest, highest = map(_times, self.spread)  # the verdict must agree with the rounded range
        verdict = ", inconclusive" if float(lowest) <= 1 <= float(highest) else ""
        return f"{_times(self.ratio)} x ({lowest}–{highest}{verdict})"

    def comparison(self, *, with_range: bool = True) -> str:
        """Returns how kvstore compares with its peer, such as "2.6 times faster (2.5–2.7)", or "" without a ratio."""
        if self.ratio is None:
            return ""
        if abs(self.ratio - 1) <= EQUAL_WITHIN:
            return "equal"
        is_higher = self.ratio > 1
        if self.unit in ("/s", "s", "ms") and "CPU time" not in self.name:
            word = "faster" if is_higher == self.more_is_better else "slower"
        else:
            word = "more" if is_higher else "less"
        if self.of(self.peer) < NEAR_ZERO or not self.ratio:
            return word
        exponent = 1 if is_higher else -1  # The factor is always above 1, and the word gives its direction.
        notes = []
        if self.spread is not None and all(self.spread):
            lowest, highest = map(_factor, sorted(ratio**exponent for ratio in self.spread))
            if with_range and lowest != highest:
                notes.append(f"{lowest}–{highest}")
            if float(lowest) <= 1:  # the verdict must agree with the rounded range
                notes.append("inconclusive")
        return f"{_factor(self.ratio**exponent)} times {word}" + (f" ({', '.join(notes)})" if notes else "")

    def target_text(self):
        sign = "≥" if self.more_is_better else "≤"
        if self.limit is not None:
            return f"{sign} {self.limit:g}{'' if self.unit == '/s' else ' '}{self.unit}"
        return "" if self.at_least is None else f"{sign} {self.at_least:g} x"

    def to_json(self):
        """Returns the arguments of the constructor, with the values rounded to five digits."""
        values = {server: [float(f"{value:.5g}") for value in runs] for server, runs in self.values.items()}
        return {**asdict(self), "values": values}


def _times(ratio):
    return f"{ratio:.2f}" if ratio >= 0.01 else f"{ratio:.3f}"


def _factor(factor: float) -> str:
    return f"{factor:.1f}" if factor < 9.95 else f"{factor:.0f}"


def percentile(values, fraction):
    """Returns a percentile by the nearest-rank method; fraction=0.99 is p99. Raises ValueError without values."""
    if not values:
        raise ValueError("no values")
    rank = math.ceil(round(fraction * len(values), 6))
    return sorted(values)[max(rank, 1) - 1]
