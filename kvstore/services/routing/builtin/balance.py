"""Load balancing: picks the instance for each request. Pure: `now` is passed in, in seconds.

Algorithms:

round-robin     smooth weighted round robin, as in nginx: of sum(weights) requests in a row each instance gets as many
                as its weight, spread as evenly as possible.
least-requests  the instance with the fewest requests in progress relative to its weight; among equals, round robin.

Three filters are applied first. A filter that would leave no instance is skipped.

1. Ready, with a weight above 0.
2. Not ejected (ejection.py). If all instances are ejected, all get requests, because ejection is a heuristic and must
   not cause requests to be rejected.
3. In the preferred zone, if its total weight is at least ZONE_MIN_SHARE of an average zone's. Otherwise the few
   instances left in that zone would be overloaded, so all zones are used.

Standby instances, which a traffic split gives 0%, are the last resort: they are picked while all other instances refuse
connections, and for a retry after all others have failed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Generic, TypeVar

from kvstore.services.routing.builtin.ejection import EjectionPolicy, OutlierDetector
from kvstore.shared.instance import Instance
from kvstore.shared.shares import Standby

ZONE_MIN_SHARE: Final = 0.5


class Algorithm(StrEnum):
    ROUND_ROBIN = "round-robin"
    LEAST_REQUESTS = "least-requests"


@dataclass(slots=True, eq=False)
class Candidate:
    """An instance and its balancing state."""

    instance: Instance
    current_weight: float = 0.0  # smooth weighted round robin picks the highest value next
    in_flight_count: int = 0  # requests in progress; maintained by the caller of pick()
    is_refusing: bool = False  # whether its latest failure was a failure to connect


AnyCandidate = TypeVar("AnyCandidate", bound=Candidate)


class LoadBalancer(Generic[AnyCandidate]):
    """Picks an instance for each request. An instance keeps its balancing state for as long as it stays in the set.

    The filtered lists are cached until the set changes, an instance is ejected, or an ejection expires (_cached_until).
    """

    def __init__(
        self,
        make: Callable[[Instance], AnyCandidate],
        policy: EjectionPolicy,
        algorithm: Algorithm = Algorithm.ROUND_ROBIN,
        zone: str = "",
    ) -> None:
        """`make` creates the candidate for each new instance."""
        self._make = make
        self._outliers = OutlierDetector(policy)
        self._algorithm = algorithm
        self._zone = zone
        self._candidates: dict[str, AnyCandidate] = {}  # by instance id
        self._ready: list[AnyCandidate] = []  # after filter 1
        self._healthy: list[AnyCandidate] = []  # after filter 2
        self._preferred: list[AnyCandidate] = []  # after filter 3
        self._standby: list[AnyCandidate] = []
        self._cached_until = -math.inf

    def candidates(self) -> list[AnyCandidate]:
        return list(self._candidates.values())

    def set_instances(self, instances: Sequence[Instance]) -> list[AnyCandidate]:
        """Replaces the set of instances and returns the candidates that are no longer used. A new or changed instance
        is picked next and its ejection is cleared. An instance whose address has changed gets a new candidate."""
        old_candidates, self._candidates = self._candidates, {}
        highest_weight = max((candidate.current_weight for candidate in old_candidates.values()), default=0.0)
        for instance in instances:
            previous = old_candidates.get(instance.id)
            candidate = (
                previous
                if previous and previous.instance.address == instance.address
                else self._make(instance)
            )
            if candidate is not previous or candidate.instance != instance:
                candidate.instance = instance
                candidate.current_weight = highest_weight + instance.weight if old_candidates else 0.0
                self._outliers.reset(instance.id)
            self._candidates[instance.id] = candidate
        self._outliers.set_instances(self._candidates)
        self._cached_until = -math.inf
        return [
            candidate
            for instance_id, candidate in old_candidates.items()
            if self._candidates.get(instance_id) is not candidate
        ]

    def is_empty(self, now: float) -> bool:
        """Returns whether there is no instance that pick() could return."""
        if now >= self._cached_until:
            self._filter(now)
        return not self._preferred

    def pick(self, now: float, exclude: Collection[str] = ()) -> AnyCandidate | None:
        """Returns the instance for the next request, or None. `exclude` holds the IDs of instances to skip."""
        if now >= self._cached_until:
            self._filter(now)
        pool = self._preferred
        if exclude:
            for tier in (self._preferred, self._healthy, self._ready, self._standby):
                pool = [candidate for candidate in tier if candidate.instance.id not in exclude]
                if pool:
                    break
        if not pool:
            return None
        if self._algorithm is Algorithm.LEAST_REQUESTS:
            pool = _least_loaded(pool)
        return _smooth_round_robin(pool)

    def has_other(self, now: float, exclude: Collection[str]) -> bool:
        """Returns whether pick() would return an instance."""
        if now >= self._cached_until:
            self._filter(now)
        return any(candidate.instance.id not in exclude for candidate in self._ready + self._standby)

    def all_refuse(self, now: float, exclude: Collection[str] = ()) -> bool:
        """Returns whether every instance that pick() could return is ejected for refusing connections."""
        if now >= self._cached_until:
            self._filter(now)
        return all(
            candidate.is_refusing and self.ejection_left_s(candidate.instance.id, now) > 0
            for candidate in self._ready + self._standby
            if candidate.instance.id not in exclude
        )

    def usable(self, instance_id: str, now: float) -> AnyCandidate | None:
        """Returns the instance of a session if it passes filter 1, or is a standby in use. Ejection is ignored, because
        other clients' requests cause it. So is the zone, because the session may have begun in another zone."""
        if now >= self._cached_until:
            self._filter(now)
        candidate = self._candidates.get(instance_id)
        return candidate if candidate in self._ready or candidate in self._healthy else None

    def record_failure(self, instance_id: str, now: float, *, is_connected: bool) -> float | None:
        """Counts a failed request. Returns the ejection time in seconds if it ejects the instance, else None."""
        if instance_id not in self._candidates:
            return None
        self._candidates[instance_id].is_refusing = not is_connected
        seconds = self._outliers.record_failure(instance_id, now, is_connected=is_connected)
        if seconds is not None or not is_connected:
            self._cached_until = -math.inf
        return seconds

    def record_success(self, instance_id: str, sent_at: float, now: float) -> None:
        if self._outliers.record_success(instance_id, sent_at, now):
            self._cached_until = -math.inf

    def ejection_left_s(self, instance_id: str, now: float) -> float:
        """Returns the seconds until the instance's ejection ends, or 0 if it is not ejected."""
        return max(0.0, self._outliers.ejected_until(instance_id) - now)

    def _filter(self, now: float) -> None:
        self._ready = [
            candidate
            for candidate in self._candidates.values()
            if candidate.instance.weight and candidate.instance.is_ready
        ]
        ejection_ends = [self._outliers.ejected_until(candidate.instance.id) for candidate in self._ready]
        self._standby = [
            candidate for candidate in self._candidates.values() if isinstance(candidate.instance, Standby)
        ]
        self._healthy = [candidate for candidate, end in zip(self._ready, ejection_ends) if end <= now]
        if not self._healthy and all(candidate.is_refusing for candidate in self._ready):
            self._healthy = self._standby  # trying the ready instances first would exhaust the retry budget
        self._healthy = self._healthy or self._ready
        self._preferred = _in_zone(self._healthy, self._zone)
        self._cached_until = min((end for end in ejection_ends if end > now), default=math.inf)


def _in_zone(healthy: list[AnyCandidate], zone: str) -> list[AnyCandidate]:
    """Returns the candidates of the zone, or all of them if the zone has too little weight."""
    if not zone:
        return healthy
    local = [candidate for candidate in healthy if candidate.instance.zone == zone]
    zone_count = len({candidate.instance.zone for candidate in healthy})
    local_weight = sum(candidate.instance.weight or 1 for candidate in local)
    total_weight = sum(candidate.instance.weight or 1 for candidate in healthy)
    return local if local and local_weight * zone_count >= ZONE_MIN_SHARE * total_weight else healthy


def _least_loaded(pool: list[AnyCandidate]) -> list[AnyCandidate]:
    loads = [candidate.in_flight_count / (candidate.instance.weight or 1) for candidate in pool]
    least = min(loads)
    return [candidate for candidate, load in zip(pool, loads) if load == least]


def _smooth_round_robin(pool: list[AnyCandidate]) -> AnyCandidate:
    """Raises every current_weight by the instance's weight, picks the highest and lowers it by the total. The sum stays
    the same, and no value drifts away, because the picked one is never below the average."""
    picked = pool[0]
    total = 0
    for candidate in pool:
        weight = candidate.instance.weight or 1  # standby instances have equal weights
        total += weight
        candidate.current_weight += weight
        if candidate.current_weight > picked.current_weight:
            picked = candidate
    picked.current_weight -= total
    return picked
