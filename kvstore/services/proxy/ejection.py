"""Outlier detection: stops sending requests to instances that fail them. Pure: `now` is passed in, in seconds.

An instance that gets no requests for this reason is *ejected*. Detection is passive: only the results of client
requests count. Health checks are the announcer's task.

- An instance that refuses a connection is ejected immediately. Requests cannot reach it anyway, so nothing limits the
  number of such instances.
- An instance that fails `consecutive_failures` requests in a row (connection reset, timeout, 502, 503 or 504) is
  ejected, unless that would raise the fraction of instances ejected for this reason above `max_share`. A failure that
  all instances share is rarely their own fault.

The ejection time doubles from `base_s` to `max_s` with every ejection. When an ejection ends, the instance gets
requests again. Until one of those requests succeeds, a single failure is enough to eject it again. After an instance
has worked for as long as its last ejection lasted, its record is cleared, and its next ejection lasts `base_s`.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

from kvstore.shared.backoff import delay_s


@dataclass(frozen=True, slots=True)
class EjectionPolicy:
    consecutive_failures: int = 5  # 0: only refused connections eject
    base_s: float = 1.0
    max_s: float = 30.0
    max_share: float = 0.5  # fraction of the instances that may be ejected, rounded down


@dataclass(slots=True)
class _Record:
    """The recent failures and the last ejection of one instance."""

    failure_count: int = 0  # consecutive failures
    ejection_count: int = 0
    ejected_at: float = -math.inf
    ejected_until: float = -math.inf
    accepts_connections: bool = True


class OutlierDetector:
    """Decides which instances are ejected. Only instances that failed recently have a record, so the common case, a
    success, costs one dictionary lookup."""

    def __init__(self, policy: EjectionPolicy) -> None:
        self._policy = policy
        self._records: dict[str, _Record] = {}
        self._instance_count = 0

    def set_instances(self, instance_ids: Collection[str]) -> None:
        """Sets the instances that exist, and drops the records of all others."""
        self._instance_count = len(instance_ids)
        self._records = {
            instance_id: record
            for instance_id, record in self._records.items()
            if instance_id in instance_ids
        }

    def reset(self, instance_id: str) -> None:
        """Drops the instance's record, and ends its ejection."""
        self._records.pop(instance_id, None)

    def ejected_until(self, instance_id: str) -> float:
        """Returns the end of the last ejection, or -inf if there was none."""
        record = self._records.get(instance_id)
        return record.ejected_until if record is not None else -math.inf

    def ejection_ends(self, now: float) -> dict[str, float]:
        """Returns when each current ejection ends, by instance ID."""
        return {key: one.ejected_until for key, one in self._records.items() if one.ejected_until > now}

    def record_failure(self, instance_id: str, now: float, *, is_connected: bool) -> float | None:
        """Records a failed request. `is_connected` says whether the instance had accepted the connection.

        Returns the ejection time in seconds if this failure ejects the instance, else None.
        """
        record = self._records.setdefault(instance_id, _Record())
        record.failure_count += 1
        if now < record.ejected_until:
            return None
        if is_connected and not self._may_eject(record, now):
            return None
        seconds = delay_s(self._policy.base_s, self._policy.max_s, record.ejection_count)
        record.ejection_count += 1
        record.ejected_at, record.ejected_until = now, now + seconds
        record.accepts_connections = is_connected
        return seconds

    def record_success(self, instance_id: str, sent_at: float, now: float) -> bool:
        """Records a response to a request sent at `sent_at`. Returns True if that ends the instance's ejection early.
        If every instance is ejected, requests are sent to all of them anyway, so an ejected instance can respond."""
        record = self._records.get(instance_id)
        if record is None or sent_at < record.ejected_at:
            return False
        ejection_s = record.ejected_until - record.ejected_at
        if record.ejection_count == 0 or now >= record.ejected_until + ejection_s:
            del self._records[instance_id]
            return False
        is_ejected = now < record.ejected_until
        record.failure_count = 0
        if is_ejected:
            record.ejected_until = now
        return is_ejected

    def _may_eject(self, record: _Record, now: float) -> bool:
        policy = self._policy
        if policy.consecutive_failures == 0 or record.failure_count < policy.consecutive_failures:
            return False
        ejected_count = sum(
            other.accepts_connections and now < other.ejected_until for other in self._records.values()
        )
        return ejected_count + 1 <= math.floor(policy.max_share * self._instance_count)
