"""Encodes watch events, and joins them into responses that watchers share. Pure."""

from bisect import bisect_left
from typing import TYPE_CHECKING, Final

from kvstore.member.state.encoding.protobuf import varint
from kvstore.shared.scheduler import Budget

if TYPE_CHECKING:
    from kvstore.member.state.watch.index import Group

MERGED_BYTES_MAX: Final = 16 << 10
"""Events of one revision are concatenated only up to this size, because a revision may have a million events."""
_EVENTS: Final = b"\x5a"  # the tag of WatchResponse.events
_KV: Final = b"\x12"  # the tag of Event.kv
_PREV_KV: Final = b"\x1a"  # the tag of Event.prev_kv
_DELETE: Final = b"\x08\x01"  # Event.type, set to DELETE

Events = list[tuple[int, bytes, int, int]]
"""A list of (revision, encoded `events` fields, event count, bytes of the revision's events so far), in ascending
order. An item without events stands for a revision whose events were discarded because they needed too much memory."""


def index_of(events: Events, revision: int) -> int:
    """Returns the index of the first item at or after `revision`, or the length of the list if there is none."""
    if not events or events[0][0] >= revision:
        return 0
    return len(events) if events[-1][0] < revision else bisect_left(events, (revision, b"", 0, 0))


def event_count(events: Events) -> int:
    return sum([item[2] for item in events])


class Change:
    """One change of a key. Its event is encoded at most once with and once without the previous value, however many
    groups receive it."""

    def __init__(self, revision: int, kv: bytes, prev: bytes | None, deleted: bool) -> None:
        """`kv` and `prev` are encoded KeyValues. `prev` may be set later, before the first group that needs it."""
        self.revision = revision
        self.prev = prev
        self._kv = kv
        self._deleted = deleted
        self._event = self._event_with_prev = b""

    def add_to(self, events: Events, group: Group, revision_bytes_max: int) -> None:
        """Appends the event to a list of the group's events, unless the group's filters exclude it."""
        if group.no_delete if self._deleted else group.no_put:
            return
        revision = self.revision
        if group.prev_kv and self.prev is not None:
            event = self._event_with_prev = self._event_with_prev or self._encode(self.prev)
        else:
            event = self._event = self._event or self._encode(None)
        if not events or events[-1][0] != revision:
            events.append((revision, event, 1, len(event)))
            return
        _, last_fields, count, size = events[-1]
        size += len(event)
        if group.prev_kv and size > revision_bytes_max:
            while events and events[-1][0] == revision:
                events.pop()
            events.append((revision, b"", 0, size))  # marks the revision as too large
        elif len(last_fields) + len(event) <= MERGED_BYTES_MAX:
            events[-1] = revision, last_fields + event, count + 1, size
        else:
            events.append((revision, event, 1, size))

    def _encode(self, prev: bytes | None) -> bytes:
        """Encodes the event as an `events` field of a WatchResponse."""
        parts = [_DELETE if self._deleted else b"", _KV, varint(len(self._kv)), self._kv]
        if prev is not None:
            parts += _PREV_KV, varint(len(prev)), prev
        event = b"".join(parts)
        return b"".join((_EVENTS, varint(len(event)), event))


class Response:
    """Consecutive complete revisions, in the form that sinks receive. All sinks get the same `parts` object, so they
    can also share any data that they derive from it.

    The response ends with the revision that reaches the size limits of one step, because clients limit the size of a
    message. It has no parts if its first revision was discarded as too large."""

    def __init__(self, events: Events, start: int, budget: Budget, *, joins_parts: bool) -> None:
        """The response begins with events[start]."""
        self.previous_revision = events[start - 1][0] if start else 0
        self.first_revision = last_revision = events[start][0]
        parts: list[bytes] = []
        count = size = 0
        for index in range(start, len(events)):
            revision, fields, field_count, _ = events[index]
            is_full = size >= budget.bytes_max or count >= budget.bulk_items
            if not fields or (is_full and revision != last_revision):
                break
            parts.append(fields)
            last_revision, count, size = revision, count + field_count, size + len(fields)
        self.last_revision, self.count, self.size = last_revision, count, size
        self.parts = [b"".join(parts)] if joins_parts and 0 < size <= budget.bytes_max else parts
