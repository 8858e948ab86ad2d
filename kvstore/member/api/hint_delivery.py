"""Sends hints (services/hints.py) to the streams of routers, in a member and in the gRPC proxy.

Hints use the same feed as watch events (state/watch/feed.py), with sequence numbers in place of revisions. Key ranges
therefore take turns, and a router receives all its pending hints together. Pure.
"""

from typing import Final

from kvstore.member.state.watch.feed import Feed, FeedContext
from kvstore.member.state.watch.watcher import Watcher
from kvstore.rpc import StreamCall
from kvstore.shared.scheduler import Budget, CallSoon

UNREAD_MAX_BYTES: Final = 64 * 1024
"""Hints for a router are dropped while this many bytes wait in its stream, because a late hint is useless."""


class HintDelivery:
    """Sends each hint to the subscribers of its key. A hint is sent immediately, unless earlier hints have exhausted
    the budget of a step."""

    def __init__(self, call_soon: CallSoon, subscribers_per_range_max: int | None = None) -> None:
        """Only the first `subscribers_per_range_max` subscribers of a range receive hints, in order of arrival."""
        self._call_soon = call_soon
        self._subscribers_per_range_max = subscribers_per_range_max
        self._budget = Budget()
        context = FeedContext(
            self._budget, fall_behind=self._skip_backlog, cancel=self.unsubscribe, joins_parts=False
        )
        self._feed = Feed(context)
        self._standby: dict[tuple[bytes, bytes], dict[Watcher, None]] = {}  # the other subscribers, by range
        self._last_number = 0  # the sequence number of the last hint

    @property
    def has_subscribers(self) -> bool:
        return self._feed.index.watcher_count > 0

    def subscribe(self, call: StreamCall, key: bytes, range_end: bytes) -> Watcher:
        """Sends the hints about a range to `call`. Returns the argument for unsubscribe()."""
        subscriber = Watcher(
            key,
            range_end,
            self._last_number + 1,
            no_put=False,
            no_delete=False,
            prev_kv=False,
            sink=_HintSink(call),
        )
        self._feed.add(subscriber)
        assert subscriber.group is not None
        limit = self._subscribers_per_range_max
        if limit is not None and len(subscriber.group.watchers) > limit:
            self._feed.remove(subscriber)
            self._standby.setdefault((key, range_end), {})[subscriber] = None
        return subscriber

    def unsubscribe(self, subscriber: Watcher) -> None:
        """Ends a subscription. The first standby subscriber of the range takes the place of an active one."""
        keys = subscriber.key, subscriber.range_end
        standby = self._standby.pop(keys, {})
        standby.pop(subscriber, None)
        if subscriber.feed is not None:
            self._feed.remove(subscriber)
            if standby:
                successor = next(iter(standby))
                del standby[successor]
                self._skip_backlog(successor)
        if standby:
            self._standby[keys] = standby

    def publish(self, key: bytes, hint: bytes) -> bool:
        """Sends or queues an encoded hint about `key`. Returns whether the key has any subscribers."""
        self._last_number += 1
        groups = self._feed.index.groups_of(key)
        for group in groups:
            group.collected.append((self._last_number, hint, 1, len(hint)))
            self._feed.release(group)
        if not self._budget.is_exhausted:  # otherwise the next step is already scheduled
            self._deliver()
        return bool(groups)

    def _deliver(self) -> None:
        self._feed.deliver()
        if self._budget.is_exhausted:
            self._call_soon(self._next_step)

    def _next_step(self) -> None:
        self._budget.renew()
        self._deliver()

    def _skip_backlog(self, subscriber: Watcher) -> None:
        """Lets a subscriber that is not in the feed continue with the next hint."""
        subscriber.next_revision = self._last_number + 1
        self._feed.add(subscriber)


class _HintSink:
    """Writes hints to a stream, or drops them if the stream is full."""

    def __init__(self, call: StreamCall) -> None:
        self._call = call

    def ready(self, watcher: Watcher, size: int) -> bool:
        return True

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        if self._call.buffered_bytes >= UNREAD_MAX_BYTES:
            return
        if count == 1:
            self._call.send(parts[0])
        else:
            self._call.send_all(parts)

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        raise AssertionError("hints have no history")

    def too_large(self, watcher: Watcher, revision: int) -> None:
        raise AssertionError("hints have no previous values")
