"""Corruptions of watch responses and their events."""

import copy

from kvstore.guarantees.history import Received
from kvstore.guarantees.model import interval, to_proto
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchResponse
from kvstore.pb.mvccpb_pb2 import Event
from tests.simulation.checkers.corruptions.common import change_field, pick_event, pick_response


def _has_events(watch, number):
    return bool(watch.responses[number].response.events)


def _has_later_events(watch, number):
    """Returns whether this response has events and the watch received later ones, so that a gap is detectable."""
    events = watch.responses[number].response.events
    last = max((e.kv.mod_revision for each in watch.responses for e in each.response.events), default=0)
    return bool(events) and events[-1].kv.mod_revision < last


def event_dropped(random, history):
    watch, number = pick_response(random, history, _has_later_events)
    events = watch.responses[number].response.events
    del events[random.randrange(len(events))]
    if not events:
        del watch.responses[number]


def response_dropped(random, history):
    watch, number = pick_response(random, history, _has_later_events)
    del watch.responses[number]


def last_response_dropped(random, history):
    def is_last(watch, number):
        is_followed = any(each.response.events for each in watch.responses[number + 1 :])
        return watch.complete and _has_events(watch, number) and not is_followed

    watch, number = pick_response(random, history, is_last)
    del watch.responses[number:]


def event_repeated(random, history):
    watch, number = pick_response(random, history, _has_events)
    events = watch.responses[number].response.events
    events.append(random.choice(events))


def response_repeated(random, history):
    watch, number = pick_response(random, history, _has_events)
    watch.responses.insert(number, watch.responses[number])


def events_swapped(random, history):
    watch, number = pick_response(random, history, lambda w, n: len(w.responses[n].response.events) > 1)
    events = watch.responses[number].response.events
    one, other = random.sample(range(len(events)), 2)
    first = copy.deepcopy(events[one])
    events[one].CopyFrom(events[other])
    events[other].CopyFrom(first)


def responses_swapped(random, history):
    def is_followed(watch, number):
        return _has_events(watch, number) and any(
            each.response.events for each in watch.responses[number + 1 : number + 2]
        )

    watch, number = pick_response(random, history, is_followed)
    watch.responses[number : number + 2] = reversed(watch.responses[number : number + 2])


def revision_split(random, history):
    def has_several(watch, number):
        response = watch.responses[number].response
        last = [event.kv.mod_revision for event in response.events[-2:]]
        return not response.fragment and len(last) == 2 and last[0] == last[1]

    watch, number = pick_response(random, history, has_several)
    received = watch.responses[number]
    second = copy.deepcopy(received.response)
    del received.response.events[-1]
    del second.events[:-1]
    watch.responses.insert(number + 1, received._replace(response=second))


def event_changed(random, history):
    """Changes the type of an event, or any field of its key-value pairs."""
    change_field(random, pick_event(random, history))


def prev_kv_missing(random, history):
    compacted = max((each.revision for each in history.compactions), default=0)
    event = pick_event(random, history, lambda e: e.HasField("prev_kv") and e.kv.mod_revision > compacted)
    event.ClearField("prev_kv")


def prev_kv_of_a_creation(random, history):
    event = pick_event(random, history, lambda event: event.kv.version == 1)
    event.prev_kv.CopyFrom(event.kv)


def _is_in_range(watch, kv):
    start, end = interval(watch.request.key or b"\0", watch.request.range_end)
    return kv.key >= start and (end is None or kv.key < end)


def event_that_was_filtered(random, history):
    """A watch receives an event that its range or its filters exclude."""
    by_number = {revision.number: revision for revision in history.log}

    def is_unwanted(watch, kv):
        kind = WatchCreateRequest.NODELETE if kv.deleted else WatchCreateRequest.NOPUT
        return not _is_in_range(watch, kv) or kind in watch.request.filters

    def options(watch, number):
        response = watch.responses[number].response
        if not response.events or response.fragment:
            return []
        return [kv for kv in by_number[response.events[-1].kv.mod_revision].events if is_unwanted(watch, kv)]

    watch, number = pick_response(random, history, options)
    kv = random.choice(options(watch, number))
    watch.responses[number].response.events.append(Event(type=int(kv.deleted), kv=to_proto(kv)))


def event_below_the_start(random, history):
    """A watch receives an event from before its start revision."""

    def before(watch):
        revisions = history.log[: max(0, watch.request.start_revision - 2)]
        return [kv for revision in revisions for kv in revision.events if _is_in_range(watch, kv)]

    def is_first(watch, number):
        created = watch.responses[0].response
        return number == 0 and created.created and not created.canceled and before(watch)

    watch, _ = pick_response(random, history, is_first)
    kv = before(watch)[-1]
    response = WatchResponse(events=[Event(type=int(kv.deleted), kv=to_proto(kv))])
    response.header.revision = history.log[-1].number
    watch.responses.insert(1, Received(response, watch.responses[0].sent))


def progress_too_early(random, history):
    watch, number = pick_response(random, history, _has_events)
    received, response = watch.responses[number], WatchResponse()
    response.header.revision = random.choice(received.response.events).kv.mod_revision
    watch.responses.insert(number, Received(response, received.sent))


def progress_below_a_delivered_event(random, history):
    watch, number = pick_response(random, history, _has_events)
    received, response = watch.responses[number], WatchResponse()
    response.header.revision = received.response.events[-1].kv.mod_revision - 1
    watch.responses.insert(number + 1, Received(response, received.sent))


def progress_beyond_the_end(random, history):
    def is_progress(watch, number):
        response = watch.responses[number].response
        return not (response.created or response.canceled or response.events)

    watch, number = pick_response(random, history, is_progress)
    beyond = history.log[-1].number + random.randint(1, 100)
    watch.responses[number].response.header.revision = beyond


def events_after_the_cancellation(random, history):
    other, number = pick_response(random, history, _has_events)
    watch, _ = pick_response(random, history, lambda w, n: w.responses[n].response.canceled)
    watch.responses.append(other.responses[number])


def cancelled_without_a_compaction(random, history):
    watch, number = pick_response(random, history, lambda w, n: w.responses[n].response.compact_revision)
    uncompacted_revision = random.choice((1, history.log[-1].number + 5))
    watch.responses[number].response.compact_revision = uncompacted_revision


def cancelled_without_need(random, history):
    """The watch is cancelled for a compaction that removed only events it had received."""

    def points(watch, number):
        response = watch.responses[number].response
        received = response.events[-1].kv.mod_revision if response.events and not response.fragment else 0
        return [each.revision for each in history.compactions if each.revision <= received]

    watch, number = pick_response(random, history, points)
    response = WatchResponse(canceled=True, compact_revision=random.choice(points(watch, number)))
    watch.responses[number + 1 :] = [Received(response, 1 << 60)]
