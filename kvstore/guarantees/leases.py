"""Checks leases against time. A Violation names one of these properties:

early        a lease lasts at least its TTL, counted from its grant and from the sending of each successful renewal
late         without faults and renewals, a lease expires within its TTL plus SLACK_S
revived      a renewal sent after the end of the lease fails
denied       a renewal succeeds if the lease existed for the whole time between the request and the response
survivor     the end of a lease deletes all its keys in one revision, and no key is attached to a nonexistent lease
lost         a grant or revocation takes effect between its invocation and its response
unexplained  a lease that did not expire was revoked by a client, and every lease was granted
reported     LeaseTimeToLive and LeaseLeases report leases as they are
ttl          responses to grants and renewals report the TTL of the lease
"""

import bisect

from kvstore.guarantees.history import History, LeaseEnd, LeaseStart, Operation, Violation
from kvstore.guarantees.model import delete_keys
from kvstore.guarantees.timeline import Timeline
from kvstore.pb import etcdserverpb_pb2 as pb

SLACK_S = 2.0
_EPSILON_S = 1e-6


def check(history: History, timeline: Timeline) -> int:
    """Returns the number of leases checked. Raises Violation."""
    starts = {start.lease: start for start in history.lease_starts}
    ends = {end.lease: end for end in history.lease_ends}
    if len(starts) != len(history.lease_starts) or len(ends) != len(history.lease_ends):
        raise Violation("lease twice", "a lease began or ended twice")
    for end in ends.values():
        if end.lease not in starts or starts[end.lease].order > end.order:
            raise Violation("lease unexplained", f"{end} of a lease that was not granted")
    _check_renewals(history, starts, ends)
    _check_early(history, starts, ends)
    _check_late(history, starts, ends)
    _check_grants_and_revocations(history, starts, ends)
    _check_keys(history, timeline, starts, ends)
    for operation in history.operations:
        if operation.succeeded and isinstance(operation.request, pb.LeaseTimeToLiveRequest):
            _check_time_to_live(operation, timeline, starts, ends)
        elif operation.succeeded and isinstance(operation.request, pb.LeaseLeasesRequest):
            _check_lease_list(operation, starts, ends)
    return len(starts)


def _check_time_to_live(
    operation: Operation, timeline: Timeline, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]
) -> None:
    request, response = operation.request, operation.response
    start, end = starts.get(request.ID), ends.get(request.ID)
    if response.TTL < 0:
        if start is not None and start.order < operation.invoked:
            if end is None or end.order > operation.returned:
                raise Violation("lease reported", f"{operation}, it existed from {start} to {end}")
        return
    if start is None or start.order > operation.returned or (end and end.order < operation.invoked):
        raise Violation("lease reported", f"{operation}, it existed from {start} to {end}")
    if response.grantedTTL != start.ttl_s or response.TTL > start.ttl_s:
        raise Violation("lease reported", f"{operation} of {start}")
    keys = [kv.key for kv in timeline.at(operation.revision).range(b"", None) if kv.lease == request.ID]
    if request.keys and list(response.keys) != keys:
        raise Violation("lease reported", f"{operation}, its keys were {keys}")


def _check_lease_list(operation: Operation, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]) -> None:
    listed_ids = [status.ID for status in operation.response.leases]
    for lease in listed_ids:
        start, end = starts.get(lease), ends.get(lease)
        if start is None or start.order > operation.returned or (end and end.order < operation.invoked):
            raise Violation("lease reported", f"{operation}, lease {lease} existed from {start} to {end}")
    for start in starts.values():
        end = ends.get(start.lease)
        exists_throughout = start.order < operation.invoked and (
            end is None or end.order > operation.returned
        )
        if exists_throughout and start.lease not in listed_ids:
            raise Violation("lease reported", f"{operation} without {start}, which ended as {end}")


def _check_early(history: History, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]) -> None:
    for end in ends.values():
        start = starts[end.lease]
        if end.expired and end.at_s < start.at_s + start.ttl_s / history.clock_rate_max - _EPSILON_S:
            raise Violation("lease early", f"{end} and granted as {start}")


def _check_renewals(history: History, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]) -> None:
    for renewal in history.renewals:
        start, end = starts.get(renewal.lease), ends.get(renewal.lease)
        if renewal.ttl_s > 0:
            if start is None or start.order > renewal.answered:
                raise Violation("lease revived", f"{renewal} of a lease that does not exist")
            if end is not None and end.order < renewal.sent:
                raise Violation("lease revived", f"{renewal} after {end}")
            if end is not None and end.expired:
                if end.at_s < renewal.sent_s + renewal.ttl_s / history.clock_rate_max - _EPSILON_S:
                    raise Violation("lease early", f"{end} and renewed by {renewal}")
            if renewal.ttl_s != start.ttl_s:
                raise Violation("lease ttl", f"{renewal} of {start}")
        elif start is not None and start.order < renewal.sent:
            if end is None or end.order > renewal.answered:
                raise Violation("lease denied", f"{renewal}, the lease existed from {start} to {end}")


def _check_late(history: History, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]) -> None:
    """Checks that leases expire in time. The TTL counts from the last election, because a new leader resets the TTL."""
    last_reset_s = max([history.healthy_since_s, *history.elections_s])
    for start in starts.values():
        if start.lease in ends:
            continue
        deadline_s = max(last_reset_s, start.at_s) + start.ttl_s + SLACK_S
        if deadline_s < history.ended_s:
            text = f"{start} still exists at {history.ended_s:.3f} s, should expire by {deadline_s:.3f} s"
            raise Violation("lease late", text)


def _check_grants_and_revocations(
    history: History, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]
) -> None:
    # By lease, the earliest invocation of a revocation that may have succeeded.
    revoked_at: dict[int, int] = {}
    for operation in history.operations:
        request = operation.request
        if isinstance(request, pb.LeaseGrantRequest) and operation.succeeded:
            start = starts.get(operation.response.ID)
            if start is None or not operation.invoked <= start.order <= operation.returned:
                raise Violation("lease lost", f"{operation}: {start}")
            if start.ttl_s != operation.response.TTL or start.ttl_s < request.TTL:
                raise Violation("lease ttl", f"{operation}: {start}")
        elif isinstance(request, pb.LeaseRevokeRequest):
            if operation.succeeded or operation.is_unknown:
                revoked_at[request.ID] = min(operation.invoked, revoked_at.get(request.ID, operation.invoked))
            if operation.succeeded:
                end = ends.get(request.ID)
                if end is None or not operation.invoked <= end.order <= operation.returned:
                    raise Violation("lease lost", f"{operation}: {end}")
    for end in ends.values():
        if not end.expired and revoked_at.get(end.lease, end.order) >= end.order:
            raise Violation("lease unexplained", f"{end}, but no client revoked it")


def _check_keys(
    history: History, timeline: Timeline, starts: dict[int, LeaseStart], ends: dict[int, LeaseEnd]
) -> None:
    orders = [revision.order for revision in history.log]
    for revision in history.log:
        for kv in revision.events:
            if not kv.lease:
                continue
            start, end = starts.get(kv.lease), ends.get(kv.lease)
            if start is None or start.order > revision.order:
                raise Violation("lease survivor", f"{kv} has a lease that was not granted: {start}")
            if end is not None and end.order < revision.order:
                raise Violation("lease survivor", f"{kv} has a lease that ended: {end}")
    keys_before_end = _keys_before_end(history)
    for end in ends.values():
        if end.revision:
            entry = timeline.revision_at(end.revision)
            keys = keys_before_end.get((end.lease, end.revision - 1), [])
            events = entry.events if entry is not None else ()
            if events != delete_keys(keys, end.revision):
                raise Violation("lease survivor", f"{end} deletes {events}, its keys were {keys}")
        else:
            revision_count = bisect.bisect_right(orders, end.order)
            keys = [key for key, lease in _leases_at(history, revision_count).items() if lease == end.lease]
            if keys:
                raise Violation("lease survivor", f"{end} deletes nothing, its keys were {keys}")


def _keys_before_end(history: History) -> dict[tuple[int, int], list[bytes]]:
    """Returns the sorted keys of each lease just before it ended, indexed by (lease, preceding revision)."""
    ending_leases = {end.revision: end.lease for end in history.lease_ends if end.revision}
    leases: dict[bytes, int] = {}
    keys: dict[tuple[int, int], list[bytes]] = {}
    for revision in history.log:
        lease = ending_leases.get(revision.number)
        if lease is not None:
            keys[lease, revision.number - 1] = sorted(
                key for key, key_lease in leases.items() if key_lease == lease
            )
        for kv in revision.events:
            leases[kv.key] = kv.lease
    return keys


def _leases_at(history: History, count: int) -> dict[bytes, int]:
    """Returns the lease of each key after the first `count` revisions."""
    leases: dict[bytes, int] = {}
    for revision in history.log[:count]:
        for kv in revision.events:
            leases[kv.key] = kv.lease
    return leases
