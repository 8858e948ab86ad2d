"""Decides whether a leader continues a history in the archive or starts a new one.

Each data directory has a random ID. A history belongs to a cluster if it lists the ID of one of the cluster's data
directories. That excludes unrelated stores, restored copies and members on empty volumes, whatever their cluster IDs.
A data directory that was copied or rolled back keeps its ID, so the end of the history must also match the leader's
log.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.member.archive.entries import witness
from kvstore.member.archive.format import Parent
from kvstore.member.archive.layout import Base, History, Segment
from kvstore.member.archive.log_tail import LogGap, read_log
from kvstore.member.archive.repository import BadFile, Described, Repository

HANDOVER_MS: Final = 10_000
"""A former leader may add files to a history for this long after its successor has started a continuation."""


class KeyRequired(Exception):
    """The cluster's history is encrypted, but this member has no key."""


class Choice(NamedTuple):
    """Either a history to continue, or the parent of a new one."""

    continued: Described | None = None
    parent: Parent | None = None
    witness: str = ""  # of the last entry in the continued history
    ahead: int = 0
    """If not 0, the archive reaches this index, which the leader has not applied. The choice holds only if the leader
    then confirms its leadership; otherwise a successor wrote those entries."""


def superseded(catalog: Mapping[str, Described]) -> set[str]:
    """Returns the IDs of the histories that are superseded because their store now writes to a continuation."""
    links = [each.identity.parent for each in catalog.values() if each.identity.parent is not None]
    return {
        link.id
        for link in links
        if link.reason == "continuation"
        and link.id in catalog
        and catalog[link.id].history.age_ms <= link.age_ms + HANDOVER_MS
    }


def choose(
    repository: Repository,
    log_dir: str,
    *,
    applied: int,
    data_ids: Collection[int],
    cluster_id: int,
    restored_from: str,
) -> Choice:
    """Chooses the history for a leader whose log is on disk up to `applied`. Raises KeyRequired and StoreFailed."""
    catalog = repository.catalog()
    own = [
        candidate
        for candidate in catalog.values()
        if not set(candidate.identity.data_ids).isdisjoint(data_ids)
    ]
    if not repository.keys:
        for candidate in catalog.values():
            # Format 1 encrypts the data IDs, so only the cluster ID in the history's name is known.
            if candidate.is_encrypted and (
                candidate in own or candidate.id == restored_from or candidate.id.endswith(f"-{cluster_id:x}")
            ):
                raise KeyRequired(
                    f"history {candidate.id} is encrypted, and this member will not continue it in plaintext: "
                    "start it with --archive-key-file, or with another --archive-url"
                )
    if not own:
        origin = catalog.get(restored_from)
        age_ms = 0 if origin is None else origin.history.age_ms
        return Choice(parent=Parent(restored_from, "restore", age_ms) if restored_from else None)
    superseded_ids = superseded(catalog)
    own = [candidate for candidate in own if candidate.id not in superseded_ids] or own
    # Prefer a history that can be continued as it is, then the newest one.
    own.sort(
        key=lambda candidate: (
            candidate.is_encrypted == bool(repository.keys) and not candidate.history.is_format_1
        )
    )
    for candidate in reversed(own):
        history = candidate.history
        reader = repository if candidate.is_encrypted else Repository(repository.store)
        end = _end(reader, history)
        matches = history.last <= applied and _matches(reader, history, end, log_dir)
        if matches and end and not history.is_format_1 and candidate.is_encrypted == bool(repository.keys):
            return Choice(candidate, witness=end[2])
        # The log must not be appended to this history without proof that the two match. They most likely come from the
        # same store, though, so the new history is a continuation.
        if matches or (matches is None and len(own) == 1):
            return Choice(parent=Parent(candidate.id, "continuation", history.age_ms))
    ahead = min((candidate.history.last for candidate in own if candidate.history.last > applied), default=0)
    return Choice(parent=Parent(own[-1].id, "divergence", own[-1].history.age_ms), ahead=ahead)


def _matches(
    repository: Repository, history: History, end: tuple[int, int, str] | None, log_dir: str
) -> bool | None:
    """Returns whether the leader's log continues a history, or None if that can no longer be determined."""
    for group in history.overlaps():
        if repository.first_conflict(history, group, lambda bad: None) is not None:
            return False
    if end is None:
        return None
    last, term, expected = end
    try:
        entries = read_log(log_dir, int(expected.partition("/")[0]) - 1, last, term)
    except LogGap:
        return None
    if entries is None or witness(entries) != expected:
        return False
    return True if last == history.last else None


def _end(repository: Repository, history: History) -> tuple[int, int, str] | None:
    """Returns the index, term and witness of the last entry in the history's readable files, if they are known."""
    for file in reversed(history.files):
        with suppress(BadFile):
            if isinstance(file, Segment) and history.is_format_1:
                entries = [stamped.entry for stamped in repository.entries(history, file)]
                return (file.last, entries[-1].term, witness(entries)) if witness(entries) else None
            if not isinstance(file, Base):
                header = repository.header(history, file)
                return (file.last, header.term, header.witness) if header.witness else None
    return None
