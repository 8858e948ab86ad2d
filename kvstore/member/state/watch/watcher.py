"""A watcher, and the sink that receives its events. Pure."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from kvstore.member.state.watch.feed import Feed
    from kvstore.member.state.watch.index import Group


class Sink(Protocol):
    def ready(self, watcher: Watcher, size: int) -> bool:
        """Whether the sink has room for `size` bytes of events. If not, it must call WatchHub.resume() later."""

    def events(self, watcher: Watcher, revision: int, parts: list[bytes], count: int) -> None:
        """Delivers complete revisions up to `revision`, in order. Each item of `parts` holds complete `events` fields
        of a WatchResponse. An item exceeds the byte budget of one step only if it holds a single event. The parts are
        shared between watchers and must not be modified."""

    def compacted(self, watcher: Watcher, compact_revision: int) -> None:
        """Reports that the history that the watcher needs is compacted. The watcher has been canceled."""

    def too_large(self, watcher: Watcher, revision: int) -> None:
        """Reports that the events of `revision` do not fit into memory with their previous values. The watcher has
        received all earlier events, and has been canceled."""


@dataclass(slots=True, eq=False, repr=False)
class Watcher:
    """One watch of a key or a range. hub.py describes its states."""

    key: bytes
    range_end: bytes
    next_revision: int
    """The watcher has received all its events below this revision, and none at or above it. While the watcher is in a
    feed, revisions without an event for it do not increase the number."""
    no_put: bool
    no_delete: bool
    prev_kv: bool
    sink: Sink
    feed: Feed | None = None
    group: Group | None = None  # the watcher's group in `feed`
    behind: bool = False
    parked: bool = False
    alive: bool = True

    def __repr__(self) -> str:
        state = "cancelled" if not self.alive else "behind" if self.behind else "live"
        return f"<Watcher {self.key!r}..{self.range_end!r} {state} next_revision={self.next_revision}>"
