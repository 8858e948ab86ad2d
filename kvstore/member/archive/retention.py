"""Decides which files have expired. This module performs no I/O.

An age is the time for which a history has been archived, by a monotonic clock (layout.py). All durations are
differences of ages, never of wall-clock times. A clock that jumps, or that differs between two stores, therefore cannot
make a file expire early."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from kvstore.member.archive.format import Identity, Parent
from kvstore.member.archive.layout import File, History
from kvstore.member.archive.repository import CatalogEntry

# The positions of the two ages in each value of Identity.ancestors.
_ANCESTOR_AGE, _UNCHANGED_SINCE = 0, 1


def expired_files(history: History, intact: History, before_age_ms: int) -> list[File]:
    """Returns the files that are not needed to restore any log position from age `before_age_ms` onward, oldest first.

    `intact` is the history without the files that are known to be unusable."""
    old_bases = [base for base in intact.bases if base.age_ms <= before_age_ms]
    if not old_bases:
        return []
    kept_base = old_bases[-1]
    return [
        *(base for base in history.bases if (base.last, base.age_ms) < (kept_base.last, kept_base.age_ms)),
        *(segment for segment in history.segments if segment.last <= kept_base.last),
        *(heartbeat for heartbeat in history.heartbeats if heartbeat.last < kept_base.last),
    ]


def ancestry(
    catalog: Mapping[str, CatalogEntry], parent: Parent | None
) -> Iterator[tuple[Parent, CatalogEntry]]:
    """Yields each parent link with the history that it refers to, nearest ancestor first. Stops at the first ancestor
    that is not in the archive."""
    visited_ids = set[str]()
    while parent is not None and parent.id in catalog and parent.id not in visited_ids:
        visited_ids.add(parent.id)
        yield parent, catalog[parent.id]
        parent = catalog[parent.id].identity.parent


def _relatives(catalog: Mapping[str, CatalogEntry], identity: Identity) -> list[CatalogEntry]:
    """Returns the histories that the writer of a history may delete once they have expired, nearest first.

    Format 1 records neither its retention nor heartbeats, so a format 1 history may be deleted only by the store that
    wrote it. Such a history need not be an ancestor: an old member may have started it during a rolling upgrade."""
    same_store_entries = (catalog[name] for name in reversed(identity.store_ids) if name in catalog)
    return [
        *(entry for _, entry in ancestry(catalog, identity.parent) if not entry.history.is_format_1),
        *(entry for entry in same_store_entries if entry.history.is_format_1),
    ]


def watch_ancestors(catalog: Mapping[str, CatalogEntry], identity: Identity, age_ms: int) -> Identity:
    """Returns `identity` with an updated record of when each ancestor last changed. `age_ms` is the current age of the
    history that `identity` describes."""
    ancestors = {}
    for ancestor in _relatives(catalog, identity):
        recorded_ages, ancestor_age_ms = identity.ancestors.get(ancestor.id), ancestor.history.age_ms
        is_unchanged = recorded_ages is not None and recorded_ages[_ANCESTOR_AGE] == ancestor_age_ms
        ancestors[ancestor.id] = (
            identity.ancestors[ancestor.id] if is_unchanged else [ancestor_age_ms, age_ms]
        )
    return replace(identity, ancestors=ancestors)


def expired_ancestors(catalog: Mapping[str, CatalogEntry], identity: Identity, age_ms: int) -> list[History]:
    """Returns the expired ancestors of the history that `identity` describes, oldest first. `age_ms` is the current age
    of that history.

    An ancestor expires when it has not changed for the longest retention among itself and all of its descendants.
    A running store writes heartbeats, so a restored copy never deletes the history of its original."""
    expired: list[History] = []
    for ancestor in _relatives(catalog, identity):
        retentions = [identity.retention_s] + [
            entry.identity.retention_s
            for entry in catalog.values()
            if not entry.history.is_format_1
            and (
                entry is ancestor
                or any(older is ancestor for _, older in ancestry(catalog, entry.identity.parent))
            )
        ]
        if not all(retentions):  # A retention of 0 means forever.
            continue
        unchanged_for_ms = age_ms - identity.ancestors[ancestor.id][_UNCHANGED_SINCE]
        if unchanged_for_ms > max(retentions) * 1000:
            expired.append(ancestor.history)
    return expired[::-1]
