"""Results as rows: a distribution for each server, and the limits it should meet. Pure.

A row keeps 101 quantiles instead of all samples. So the file stays readable, and diagrams can still be drawn from it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from benchmarks.reports.figures import ETCD, KVSTORE, percentile

SHARES = tuple(n / 100 for n in range(101))


@dataclass(frozen=True, slots=True)
class Spread:
    """count: number of samples. quantiles: minimum, 1 % to 99 %, maximum."""

    count: int
    quantiles: Sequence[float]

    @classmethod
    def of(cls, samples: Sequence[float]) -> Spread:
        """Raises ValueError without samples."""
        return cls(len(samples), [round(percentile(samples, share), 4) for share in SHARES])

    @property
    def p50(self) -> float:
        return self.quantiles[50]

    @property
    def p99(self) -> float:
        return self.quantiles[99]

    @property
    def worst(self) -> float:
        return self.quantiles[100]


@dataclass(frozen=True, slots=True)
class Row:
    """One result. hop: what was timed or counted. driver: the proxy, "" if there is none. unit: "ms", "MiB", or ""
    for a count. limit: upper limit for kvstore's p99, or for its count. ratio_limit: upper limit for the ratio of the
    medians, kvstore to etcd. is_detail: only a part of a measured time, without a limit."""

    group: str
    hop: str
    unit: str
    spreads: Mapping[str, Spread]
    driver: str = ""
    limit: float | None = None
    ratio_limit: float | None = None
    is_detail: bool = False
    note: str = field(default="", compare=False)

    @property
    def is_count(self) -> bool:
        return self.unit != "ms"

    @property
    def ratio(self) -> float | None:
        """Ratio of the medians, kvstore to etcd. None for counts, or if only one was measured."""
        if self.unit == "" or KVSTORE not in self.spreads or ETCD not in self.spreads:
            return None
        theirs = self.spreads[ETCD].p50
        return self.spreads[KVSTORE].p50 / theirs if theirs else None

    @property
    def reached(self) -> bool | None:
        """Whether kvstore meets the limits. None if there are none, or if it was not measured."""
        if KVSTORE not in self.spreads:
            return None
        verdicts = []
        if self.limit is not None:
            ours = self.spreads[KVSTORE]
            verdicts.append((ours.worst if self.is_count else ours.p99) <= self.limit)
        if self.ratio_limit is not None and self.ratio is not None:
            verdicts.append(self.ratio <= self.ratio_limit)
        return all(verdicts) if verdicts else None

    def text(self, server: str) -> str:
        """Returns p50 / p99, or the count, or a dash if it was not measured."""
        spread = self.spreads.get(server)
        if spread is None:
            return "–"
        if self.is_count:
            return f"{spread.worst:,.0f} {self.unit}".strip()
        return f"{_number(spread.p50)} / {_number(spread.p99)} {self.unit}"

    def ratio_text(self) -> str:
        return "" if self.ratio is None else f"{self.ratio:.2f} x"

    def wanted_text(self) -> str:
        parts = []
        if self.limit is not None:
            parts.append(f"{'' if self.is_count else 'p99 '}≤ {self.limit:,g} {self.unit}".strip())
        if self.ratio_limit is not None:
            parts.append(f"≤ {self.ratio_limit:g} x")
        return ", ".join(parts)

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "ratio": self.ratio, "reached": self.reached}

    @classmethod
    def from_json(cls, given: Mapping[str, Any]) -> Row:
        fields = {name: value for name, value in given.items() if name not in ("ratio", "reached")}
        fields["spreads"] = {name: Spread(**spread) for name, spread in fields["spreads"].items()}
        return cls(**fields)


def counted(group: str, hop: str, counts: Mapping[str, float], unit: str = "", **more: Any) -> Row:
    """Returns a row with one number for each server."""
    return Row(group, hop, unit, {name: Spread.of([float(count)]) for name, count in counts.items()}, **more)


def timed(group: str, hop: str, samples_ms: Mapping[str, Sequence[float]], **more: Any) -> Row:
    """Returns a row of times. A server without samples is left out."""
    spreads = {name: Spread.of(samples) for name, samples in samples_ms.items() if samples}
    return Row(group, hop, "ms", spreads, **more)


def _number(value: float) -> str:
    if not math.isfinite(value):
        return "never"
    return f"{value:,.{0 if abs(value) >= 1000 else 1 if abs(value) >= 100 else 2}f}"
