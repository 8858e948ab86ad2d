"""The key space at every revision, built from the log of a history. Checkers compare responses with it."""

import bisect
from collections.abc import Iterable, Sequence

from kvstore.guarantees.history import KeyValue, Revision, Violation

FIRST_REVISION = 1


class Timeline:
    """Every version of every key. Used as a View, it shows the newest revision. `shared` means that unrelated
    clients also write to the store, so the log may skip revisions."""

    def __init__(self, log: Iterable[Revision] = (), *, shared: bool = False) -> None:
        self.revision = FIRST_REVISION
        self._shared = shared
        self._numbers: list[int] = []
        self._revisions: dict[bytes, list[int]] = {}
        self._versions: dict[bytes, list[KeyValue]] = {}
        self._keys: list[bytes] = []
        self._log: list[Revision] = []
        for revision in log:
            self.append(revision)

    def append(self, revision: Revision) -> None:
        """Adds the next revision. Raises Violation if a revision is missing, or if a key's `version` or
        `create_revision` is inconsistent with the previous version of that key."""
        number = revision.number
        if number != self.revision + 1 and not (self._shared and number > self.revision):
            raise Violation("log", f"revision {number} follows {self.revision}")
        if not revision.events and not self._shared:
            raise Violation("log", f"revision {number} changes nothing")
        seen: set[bytes] = set()
        for kv in revision.events:
            if kv.key in seen:
                raise Violation("log", f"{kv.key!r} is written twice in revision {number}")
            seen.add(kv.key)
            self._check(kv, number)
        for kv in revision.events:
            versions = self._versions.get(kv.key)
            if versions is None:
                bisect.insort(self._keys, kv.key)
                versions = self._versions[kv.key] = []
                self._revisions[kv.key] = []
            versions.append(kv)
            self._revisions[kv.key].append(number)
        self._log.append(revision)
        self._numbers.append(number)
        self.revision = number

    def _check(self, kv: KeyValue, number: int) -> None:
        previous = self.get(kv.key)
        if kv.mod_revision != number:
            raise Violation("log", f"{kv} is in revision {number}")
        if kv.deleted:
            if previous is None:
                raise Violation("log", f"revision {number} deletes {kv.key!r}, which does not exist")
            expected = (0, 0)
        else:
            expected = (previous.create_revision, previous.version + 1) if previous else (number, 1)
        if (kv.create_revision, kv.version) != expected:
            raise Violation("log", f"{kv} follows {previous}")

    def revision_at(self, number: int) -> Revision | None:
        """Returns one revision of the log, or None if the log does not contain it."""
        i = bisect.bisect_left(self._numbers, number)
        return self._log[i] if i < len(self._log) and self._numbers[i] == number else None

    def between(self, first: int, last: int) -> Sequence[Revision]:
        """Returns the revisions from `first` to `last`, inclusive."""
        return self._log[bisect.bisect_left(self._numbers, first) : bisect.bisect_right(self._numbers, last)]

    def get(self, key: bytes) -> KeyValue | None:
        versions = self._versions.get(key)
        return versions[-1] if versions and versions[-1].version else None

    def version_at(self, key: bytes, revision: int) -> KeyValue | None:
        """Returns the key as it was at that revision, or None if it did not exist."""
        revisions = self._revisions.get(key)
        if not revisions:
            return None
        i = bisect.bisect_right(revisions, revision) - 1
        if i < 0:
            return None
        kv = self._versions[key][i]
        return kv if kv.version else None

    def keys(self, start: bytes, end: bytes | None) -> list[bytes]:
        low = bisect.bisect_left(self._keys, start)
        high = len(self._keys) if end is None else bisect.bisect_left(self._keys, end)
        return self._keys[low:high]

    def range(self, start: bytes, end: bytes | None) -> list[KeyValue]:
        return self.at(self.revision).range(start, end)

    def at(self, revision: int) -> PastView:
        return PastView(self, revision)


class PastView:
    """A Timeline at one revision."""

    __slots__ = ("_timeline", "revision")

    def __init__(self, timeline: Timeline, revision: int) -> None:
        self._timeline = timeline
        self.revision = revision

    def get(self, key: bytes) -> KeyValue | None:
        return self._timeline.version_at(key, self.revision)

    def range(self, start: bytes, end: bytes | None) -> list[KeyValue]:
        """Returns the keys with start <= key < end, in order. An end of None means no upper bound."""
        kvs = []
        for key in self._timeline.keys(start, end):
            kv = self._timeline.version_at(key, self.revision)
            if kv is not None:
                kvs.append(kv)
        return kvs

    def at(self, revision: int) -> PastView:
        return PastView(self._timeline, revision)


class OverlayView:
    """A view with uncommitted changes on top: the later operations of a transaction see what the earlier ones
    wrote."""

    def __init__(self, base: View) -> None:
        self._base = base
        self.events: dict[bytes, KeyValue] = {}

    @property
    def revision(self) -> int:
        return self._base.revision + bool(self.events)

    @property
    def next_revision(self) -> int:
        return self._base.revision + 1

    def get(self, key: bytes) -> KeyValue | None:
        kv = self.events.get(key)
        if kv is None:
            return self._base.get(key)
        return kv if kv.version else None

    def range(self, start: bytes, end: bytes | None) -> list[KeyValue]:
        kvs = {kv.key: kv for kv in self._base.range(start, end)}
        for key, kv in self.events.items():
            if key >= start and (end is None or key < end):
                kvs[key] = kv
        return [kvs[key] for key in sorted(kvs) if kvs[key].version]

    def at(self, revision: int) -> View:
        return self if revision > self._base.revision else self._base.at(revision)


View = Timeline | PastView | OverlayView
"""The key space at one revision."""
