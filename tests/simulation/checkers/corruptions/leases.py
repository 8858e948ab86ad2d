"""Corruptions of leases and their renewals."""

from dataclasses import replace

from kvstore.guarantees.history import Renewal
from kvstore.pb.etcdserverpb_pb2 import LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest
from tests.simulation.checkers.corruptions.common import NothingToCorrupt, pick, pick_operation


def _pick_end(random, history, wanted=lambda end: end.expired):
    """Picks a LeaseEnd. Returns its index in the history, the LeaseEnd, and the matching LeaseStart."""
    index = pick(random, [index for index, end in enumerate(history.lease_ends) if wanted(end)])
    end = history.lease_ends[index]
    return index, end, next(each for each in history.lease_starts if each.lease == end.lease)


def lease_gone_too_early(random, history):
    index, end, start = _pick_end(random, history)
    history.lease_ends[index] = end._replace(at_s=start.at_s + start.ttl_s * random.uniform(0.1, 0.99))


def lease_gone_though_renewed(random, history):
    _, end, start = _pick_end(random, history)
    sent_s = end.at_s - start.ttl_s * random.uniform(0.1, 0.9)
    sent = max(start.order + 1, end.order - 2)
    history.renewals.append(Renewal(end.lease, start.ttl_s, sent, end.order - 1, sent_s, sent_s))


def lease_revived(random, history):
    _, end, start = _pick_end(random, history, lambda end: True)
    order, at_s = end.order, end.at_s + 1e6
    history.renewals.append(Renewal(end.lease, start.ttl_s, order + 1, order + 2, at_s, at_s))


def renewal_denied(random, history):
    index = pick(random, [index for index, each in enumerate(history.renewals) if each.ttl_s])
    renewal = history.renewals[index]
    if any(end.lease == renewal.lease and end.order < renewal.answered for end in history.lease_ends):
        raise NothingToCorrupt
    history.renewals[index] = replace(renewal, ttl_s=0)


def lease_never_expires(random, history):
    index, _, _ = _pick_end(random, history, lambda end: end.expired and not end.revision)
    del history.lease_ends[index]


def key_that_outlives_its_lease(random, history):
    """The end of a lease reports that no keys were deleted, though the lease had keys."""
    index, end, _ = _pick_end(random, history, lambda end: end.revision)
    history.lease_ends[index] = end._replace(revision=0)


def grant_lost(random, history):
    lease = pick_operation(random, history, LeaseGrantRequest).response.ID
    for events in (history.lease_starts, history.lease_ends, history.renewals):
        events[:] = [each for each in events if each.lease != lease]


def revocation_lost(random, history):
    lease = pick_operation(random, history, LeaseRevokeRequest).request.ID
    ends = [end for end in history.lease_ends if end.lease != lease or end.revision]
    if len(ends) == len(history.lease_ends):
        raise NothingToCorrupt
    history.lease_ends = ends


def revoked_without_a_request(random, history):
    revoked_ids = {o.request.ID for o in history.operations if isinstance(o.request, LeaseRevokeRequest)}
    index, end, _ = _pick_end(random, history, lambda end: end.expired and end.lease not in revoked_ids)
    history.lease_ends[index] = end._replace(expired=False)


def keys_of_a_lease_wrong(random, history):
    keys = pick_operation(
        random, history, LeaseTimeToLiveRequest, lambda o: o.response.TTL >= 0
    ).response.keys
    if keys and random.random() < 0.5:
        del keys[-1]
    else:
        keys.append(b"another")


def live_lease_reported_as_expired(random, history):
    ends = {end.lease: end.order for end in history.lease_ends}

    def lives(operation):
        end = ends.get(operation.request.ID, operation.returned + 1)
        return operation.response.TTL >= 0 and end > operation.returned

    operation = pick_operation(random, history, LeaseTimeToLiveRequest, lives)
    operation.response = type(operation.response)(ID=operation.request.ID, TTL=-1)
