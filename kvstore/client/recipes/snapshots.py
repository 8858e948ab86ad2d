"""The immutable states of a view. This module performs no I/O.

A snapshot shares a large base dict with its predecessors, and keeps recent changes in a small overlay. A change then
takes O(sqrt(n)) time on average for a view of n keys, instead of the O(n) of copying all keys.
"""

from collections.abc import Iterator, Mapping

from kvstore.client.results import KeyValue


class ViewSnapshot(Mapping[str, bytes]):
    """An immutable mapping of a view's keys to their values at one revision of the store."""

    # The store had this state at some time after `_listed_ns` and before `_received_ns` (Unix time, local clock).
    _listed_ns = 0
    _received_ns = 0

    def __init__(
        self,
        revision: int,
        number: int,
        base: dict[str, KeyValue],
        overlay: dict[str, KeyValue | None] | None = None,
    ) -> None:
        """`number` counts the view's changes. Unlike the revision, it also increases when the store is replaced."""
        self._revision = revision
        self._number = number
        self._base = base
        self._overlay = overlay or {}  # None marks a deleted key
        self._merged = None if overlay else base

    def __getitem__(self, key: str) -> bytes:
        kv = self.entry(key)
        if kv is None:
            raise KeyError(key)
        return kv.value

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries())

    def __len__(self) -> int:
        return len(self._entries())

    def __repr__(self) -> str:
        return f"<ViewSnapshot of {len(self)} keys at revision {self._revision}>"

    @property
    def revision(self) -> int:
        """The revision of the store that the snapshot shows."""
        return self._revision

    def entry(self, key: str) -> KeyValue | None:
        """Returns the key with its revisions, version and lease, or None if it does not exist."""
        return self._overlay[key] if key in self._overlay else self._base.get(key)

    def _entries(self) -> dict[str, KeyValue]:
        if self._merged is None:
            self._merged = _merge(self._base, self._overlay)
        return self._merged

    def _advanced(self, revision: int, changes: dict[str, KeyValue | None]) -> ViewSnapshot:
        """Returns the snapshot that results from the changes."""
        number = self._number + bool(changes)
        base, overlay = (self._base, self._overlay) if self._merged is None else (self._merged, {})
        overlay = overlay | changes
        if len(overlay) ** 2 > len(base):
            return ViewSnapshot(revision, number, _merge(base, overlay))
        return ViewSnapshot(revision, number, base, overlay)


def _merge(base: dict[str, KeyValue], overlay: dict[str, KeyValue | None]) -> dict[str, KeyValue]:
    merged = base.copy()
    for key, kv in overlay.items():
        if kv is None:
            merged.pop(key, None)
        else:
            merged[key] = kv
    return merged
