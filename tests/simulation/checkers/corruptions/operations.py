"""Corruptions of operations and of the log of revisions."""

from dataclasses import replace

from kvstore.guarantees.history import KeyValue, Revision
from kvstore.guarantees.model import range_response
from kvstore.guarantees.timeline import Timeline
from kvstore.pb.etcdserverpb_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from tests.simulation.checkers.corruptions.common import NothingToCorrupt, change_field, pick, pick_operation


def stale_read(random, history):
    """A range returns the state of a revision older than one that a client already knew of."""

    def known_revision(operation):
        before = (o.revision for o in history.operations if o.succeeded and o.returned < operation.invoked)
        return max(before, default=0)

    def reads_the_newest(operation):
        request = operation.request
        return not request.serializable and not request.revision and known_revision(operation) > 2

    operation = pick_operation(random, history, RangeRequest, reads_the_newest)
    _read_at(history, operation, random.randint(1, known_revision(operation) - 1))


def read_from_the_future(random, history):
    operation = pick_operation(random, history, RangeRequest, lambda o: not o.request.revision)
    last_revision = sum(revision.order < operation.returned for revision in history.log) + 1
    _read_at(history, operation, pick(random, range(last_revision + 1, history.log[-1].number + 1)))


def _read_at(history, operation, revision):
    operation.revision = revision
    operation.response = range_response(operation.request, Timeline(history.log).at(revision))


def response_changed(random, history):
    """Changes any field of any response, including the responses of nested transactions."""
    operation = pick_operation(random, history, (PutRequest, DeleteRangeRequest, RangeRequest, TxnRequest))
    change_field(random, operation.response)


def key_missing_in_range(random, history):
    response = pick_operation(random, history, RangeRequest, lambda o: bool(o.response.kvs)).response
    del response.kvs[random.randrange(len(response.kvs))]
    response.count -= 1


def write_moved_to_another_revision(random, history):
    operation = pick_operation(random, history, PutRequest)
    operation.revision = random.choice([e.number for e in history.log if e.number != operation.revision])


def answered_before_it_happened(random, history):
    operation = pick_operation(random, history, PutRequest)
    [order] = [revision.order for revision in history.log if revision.number == operation.revision]
    if random.random() < 0.5:
        operation.returned = order - 1
    else:
        operation.invoked = order + 1


def acknowledged_write_lost(random, history):
    """The log ends before a write that was acknowledged."""
    revision = pick_operation(random, history, PutRequest).revision
    history.log = [each for each in history.log if each.number < revision]
    history.lease_ends = [end for end in history.lease_ends if end.revision < revision]
    _end_watches(history)


def _end_watches(history):
    """Marks the watches as incomplete, so that missing or extra log entries are not blamed on them."""
    history.watches = [replace(watch, complete=False) for watch in history.watches]


def acknowledged_write_overwritten(random, history):
    number = pick_operation(random, history, PutRequest).revision
    [index] = [index for index, each in enumerate(history.log) if each.number == number]
    changed = tuple(kv._replace(value=kv.value + b"?") for kv in history.log[index].events)
    history.log[index] = history.log[index]._replace(events=changed)


def write_taking_effect_twice(random, history):
    timeline = Timeline(history.log)
    kv = timeline.revision_at(pick_operation(random, history, PutRequest).revision).events[0]
    last, before = history.log[-1], timeline.get(kv.key)
    number = last.number + 1
    created, version = (before.create_revision, before.version + 1) if before else (number, 1)
    again = KeyValue(kv.key, kv.value, created, number, version, 0)
    history.log.append(Revision(number, (again,), last.order + 1, last.at_s))
    _end_watches(history)


def failed_write_takes_effect(random, history):
    """A write that failed has taken effect."""
    operation = pick_operation(random, history, PutRequest)
    operation.error, operation.response, operation.revision = "NoLeader", None, 0


def log_with_a_hole(random, history):
    if len(history.log) < 3:
        raise NothingToCorrupt
    del history.log[random.randrange(len(history.log) - 1)]
