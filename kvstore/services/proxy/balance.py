"""Load balancing: picks the instance for each request. Pure: `now` is passed in, in seconds.

Algorithms:

round-robin     smooth weighted round robin, as in nginx: of sum(weights) requests in a row each instance gets as many
                as its weight, spread as evenly as possible.
least-requests  the instance with the fewest requests in progress relative to its weight; among equals, round robin.

The whole service has a Rotation, and so has each route with other candidates (candidates.py). A rotation applies three
filters first. A filter that would leave no instance is skipped.

1. Ready, with a weight above 0.
2. Not ejected (ejection.py). If all instances are ejected, all get requests, because ejection is a heuristic and must
   not cause requests to be rejected.
3. In the preferred zone, if its total weight is at least ZONE_MIN_SHARE of an average zone's. Otherwise the few
   instances left in that zone would be overloaded, so all zones are used.

An instance that has not accepted a connection in time is *on trial* until it responds: it is picked once per
TRIAL_INTERVAL_S at most, unless there is no other. The store may list dead hosts for a minute, and their full share of
requests would wait for the connect timeout after each ejection, and use up the retry budget.

Standby instances, which a traffic split gives 0%, are the last resort: they are picked while all other instances refuse
connections, and for a retry after all others have failed.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import compress, count
from operator import is_not
from typing import Final

from kvstore.catalog.instance import Instance
from kvstore.services.proxy.ejection import EjectionPolicy, OutlierDetector

ZONE_MIN_SHARE: Final = 0.5
TRIAL_INTERVAL_S: Final = 1.0


class Algorithm(StrEnum):
    ROUND_ROBIN = "round-robin"
    LEAST_REQUESTS = "least-requests"


@dataclass(slots=True, eq=False)
class Candidate:
    """An instance and the balancing state that all its routes share."""

    instance: Instance
    in_flight_count: int = 0  # requests in progress; maintained by the caller of pick()
    is_refusing: bool = False  # whether its latest failure was a failure to connect
    next_trial_at: float = 0.0  # when it may be picked again, or 0 unless it is on trial


class _Slot[AnyCandidate: Candidate]:
    """A candidate's place in one rotation. `instance` has the weight that applies there."""

    def __init__(self, candidate: AnyCandidate, instance: Instance, current_weight: float) -> None:
        self.candidate = candidate
        self.instance = instance
        self.is_usable = instance.is_usable
        self.current_weight = current_weight  # smooth weighted round robin picks the highest value next


class LoadBalancer[AnyCandidate: Candidate]:
    """Tracks the instances of a service. An instance keeps its state for as long as it stays in the set."""

    def __init__(
        self,
        make: Callable[[Instance], AnyCandidate],
        policy: EjectionPolicy,
        algorithm: Algorithm = Algorithm.ROUND_ROBIN,
        zone: str = "",
    ) -> None:
        """`make` creates the candidate for each new instance."""
        self._make = make
        self.outliers = OutlierDetector(policy)
        self.algorithm = algorithm
        self.zone = zone
        self.by_id: dict[str, AnyCandidate] = {}
        self.changed: list[AnyCandidate] = []  # the candidates that set_instances() last added or changed
        self._instances: list[Instance] = []
        self.health_version = 0  # changes whenever the rotations must apply their filters again
        self.rotation: Rotation[AnyCandidate] = Rotation(self)  # of all instances

    def candidates(self) -> list[AnyCandidate]:
        return [self.by_id[instance.id] for instance in self._instances]

    def set_instances(
        self, instances: Sequence[Instance], standby_ids: Collection[str] = ()
    ) -> list[AnyCandidate]:
        """Replaces the set of instances and returns the candidates that are no longer used. The ejection of a changed
        instance is cleared. An instance whose address has changed gets a new candidate."""
        removed, added = difference(self._instances, instances)
        self._instances, self.changed = list(instances), []
        old_candidates = {one.id: self.by_id.pop(one.id) for one in removed}
        for instance in added:
            previous = old_candidates.get(instance.id)
            candidate = (
                previous
                if previous and previous.instance.address == instance.address
                else self._make(instance)
            )
            if candidate is not previous or not _is_same(candidate.instance, instance):
                candidate.instance, candidate.next_trial_at = instance, 0.0
                self.outliers.reset(instance.id)
                self.changed.append(candidate)
            self.by_id[instance.id] = candidate
        self.outliers.set_instances(self.by_id)
        self.rotation.assign(instances, standby_ids)
        return [old for old in old_candidates.values() if self.by_id.get(old.instance.id) is not old]

    def record_failure(self, instance_id: str, now: float, *, is_connected: bool) -> float | None:
        """Counts a failed request. Returns the ejection time in seconds if it ejects the instance, else None."""
        if instance_id not in self.by_id:
            return None
        self.by_id[instance_id].is_refusing = not is_connected
        seconds = self.outliers.record_failure(instance_id, now, is_connected=is_connected)
        if seconds is not None or not is_connected:
            self.health_version += 1
        return seconds

    def record_success(self, instance_id: str, sent_at: float, now: float) -> None:
        if self.outliers.record_success(instance_id, sent_at, now):
            self.health_version += 1

    def ejection_left_s(self, instance_id: str, now: float) -> float:
        """Returns the seconds until the instance's ejection ends, or 0 if it is not ejected."""
        return max(0.0, self.outliers.ejected_until(instance_id) - now)


class Rotation[AnyCandidate: Candidate]:
    """Picks among some of a balancer's instances.

    The filtered lists are cached until the set changes, an instance is ejected, or an ejection expires (_cached_until).
    """

    def __init__(self, balancer: LoadBalancer[AnyCandidate]) -> None:
        self._balancer = balancer
        self._slots: dict[str, _Slot[AnyCandidate]] = {}  # by instance ID
        self._instances: list[Instance] = []
        self._order: list[_Slot[AnyCandidate]] = []  # the slots of those instances
        self._ready: list[_Slot[AnyCandidate]] = []  # after filter 1
        self._healthy: list[_Slot[AnyCandidate]] = []  # after filter 2
        self._preferred: list[_Slot[AnyCandidate]] = []  # after filter 3
        self._standby: list[_Slot[AnyCandidate]] = []
        self._cached_until = -math.inf
        self._health_version = 0

    def assign(self, instances: Sequence[Instance], standby_ids: Collection[str]) -> None:
        """Replaces the instances, which the balancer must have. A new or changed instance is picked next."""
        start, end = _common_ends(self._instances, instances)
        if self is not self._balancer.rotation:  # A route's rotation may have missed an instance's return.
            by_id = self._balancer.by_id
            kept = self._order[:start] + self._order[len(self._order) - end :]
            if any(by_id[slot.instance.id] is not slot.candidate for slot in kept):
                start = end = 0
        old_end = len(self._order) - end
        highest_weight = max([slot.current_weight for slot in self._order], default=0.0)
        old_slots = {one.id: self._slots.pop(one.id) for one in self._instances[start:old_end]}
        new_slots: list[_Slot[AnyCandidate]] = []
        for instance in instances[start : len(instances) - end]:
            old, candidate = old_slots.get(instance.id), self._balancer.by_id[instance.id]
            if old is None or old.candidate is not candidate or not _is_same(old.instance, instance):
                old = _Slot(candidate, instance, highest_weight + instance.weight if self._order else 0.0)
            self._slots[instance.id] = old
            new_slots.append(old)
        self._order[start:old_end] = new_slots
        self._instances = list(instances)
        self._ready = [slot for slot in self._order if slot.is_usable]
        self._standby = (
            [slot for slot in self._order if slot.instance.id in standby_ids] if standby_ids else []
        )
        self._cached_until = -math.inf

    def includes(self, instance_id: str) -> bool:
        return instance_id in self._slots

    def is_empty(self) -> bool:
        """Returns whether there is no instance that pick() could return."""
        return not self._ready and not self._standby

    def pick(self, now: float, exclude: Collection[str] = ()) -> AnyCandidate | None:
        """Returns the instance for the next request, or None. `exclude` holds the IDs of instances to skip."""
        self._filter(now)
        pool = self._preferred
        if exclude:
            for tier in (self._preferred, self._healthy, self._ready, self._standby):
                pool = [slot for slot in tier if slot.instance.id not in exclude]
                if pool:
                    break
        if not pool:
            return None
        picked = self._choose(pool)
        return self._limit_trials(picked, now, exclude) if picked.next_trial_at else picked

    def _choose(self, pool: list[_Slot[AnyCandidate]]) -> AnyCandidate:
        if self._balancer.algorithm is Algorithm.LEAST_REQUESTS:
            pool = _least_loaded(pool)
        return _smooth_round_robin(pool)

    def _limit_trials(self, picked: AnyCandidate, now: float, exclude: Collection[str]) -> AnyCandidate:
        """Returns an instance that is on trial, or another one if its next trial is not due."""
        for tier in (self._preferred, self._healthy):
            due = [
                slot
                for slot in tier
                if slot.candidate.next_trial_at <= now and slot.instance.id not in exclude
            ]
            if due and picked.next_trial_at > now:
                picked = self._choose(due)
        if picked.next_trial_at:
            picked.next_trial_at = now + TRIAL_INTERVAL_S
        return picked

    def has_other(self, exclude: Collection[str]) -> bool:
        """Returns whether pick() would return an instance."""
        return any(slot.instance.id not in exclude for slot in self._ready + self._standby)

    def all_refuse(self, now: float) -> bool:
        """Returns whether every instance that pick() could return is ejected for refusing connections."""
        return all(
            slot.candidate.is_refusing and self._balancer.ejection_left_s(slot.instance.id, now) > 0
            for slot in self._ready + self._standby
        )

    def usable(self, instance_id: str, now: float) -> AnyCandidate | None:
        """Returns the instance of a session if it passes filter 1, or is a standby in use. Ejection is ignored, because
        other clients' requests cause it. So is the zone, because the session may have begun in another zone."""
        self._filter(now)
        slot = self._slots.get(instance_id)
        return slot.candidate if slot is not None and (slot in self._ready or slot in self._healthy) else None

    def _filter(self, now: float) -> None:
        if now < self._cached_until and self._health_version == self._balancer.health_version:
            return
        ends = self._balancer.outliers.ejection_ends(now)
        self._healthy = (
            [slot for slot in self._ready if slot.instance.id not in ends] if ends else self._ready
        )
        if not self._healthy and all(slot.candidate.is_refusing for slot in self._ready):
            self._healthy = self._standby  # trying the ready instances first would exhaust the retry budget
        self._healthy = self._healthy or self._ready
        self._preferred = _in_zone(self._healthy, self._balancer.zone)
        self._cached_until = min(ends.values(), default=math.inf)
        self._health_version = self._balancer.health_version


def difference(old: Sequence[Instance], new: Sequence[Instance]) -> tuple[list[Instance], list[Instance]]:
    """Returns the records that only `old` has, and those that only `new` has. Records are compared by identity."""
    start, end = _common_ends(old, new)
    old, new = old[start : len(old) - end], new[start : len(new) - end]
    kept = set(map(id, old)).intersection(map(id, new))
    return [one for one in old if id(one) not in kept], [one for one in new if id(one) not in kept]


def _common_ends(old: Sequence[Instance], new: Sequence[Instance]) -> tuple[int, int]:
    """Returns how many records are identical at the start, and how many more at the end. Both loops run in C."""
    size = min(len(old), len(new))
    start: int = next(compress(count(), map(is_not, old, new)), size)
    end: int = next(compress(count(), map(is_not, reversed(old), reversed(new))), size)
    return start, min(end, size - start)


def _is_same(old: Instance, new: Instance) -> bool:
    return old is new or old == new  # Comparing the fields is much slower.


def _in_zone[AnyCandidate: Candidate](
    healthy: list[_Slot[AnyCandidate]], zone: str
) -> list[_Slot[AnyCandidate]]:
    """Returns the candidates of the zone, or all of them if the zone has too little weight."""
    if not zone:
        return healthy
    local = [slot for slot in healthy if slot.instance.zone == zone]
    zone_count = len({slot.instance.zone for slot in healthy})
    local_weight = sum(slot.instance.weight or 1 for slot in local)
    total_weight = sum(slot.instance.weight or 1 for slot in healthy)
    return local if local and local_weight * zone_count >= ZONE_MIN_SHARE * total_weight else healthy


def _least_loaded[AnyCandidate: Candidate](pool: list[_Slot[AnyCandidate]]) -> list[_Slot[AnyCandidate]]:
    loads = [slot.candidate.in_flight_count / (slot.instance.weight or 1) for slot in pool]
    least = min(loads)
    return [slot for slot, load in zip(pool, loads) if load == least]


def _smooth_round_robin[AnyCandidate: Candidate](pool: list[_Slot[AnyCandidate]]) -> AnyCandidate:
    """Raises every current_weight by the instance's weight, picks the highest and lowers it by the total. The sum stays
    the same, and no value drifts away, because the picked one is never below the average."""
    picked = pool[0]
    total = 0
    for slot in pool:
        weight = slot.instance.weight or 1  # standby instances have equal weights
        total += weight
        slot.current_weight += weight
        if slot.current_weight > picked.current_weight:
            picked = slot
    picked.current_weight -= total
    return picked.candidate
