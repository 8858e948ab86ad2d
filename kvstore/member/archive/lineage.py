"""Decides whether a leader continues a history in the archive or starts a new one.

A history is one directory of the archive (layout.py). Each data directory has a random ID. A history belongs to a
cluster if it lists the ID of one of the cluster's data directories. That excludes unrelated stores, restored copies and
members on empty volumes, whatever their cluster IDs. A data directory that was copied or rolled back keeps its ID, so
the end of the history must also match the leader's log."""

from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from kvstore.member.archive.entries import witness
from kvstore.member.archive.format import Parent
from kvstore.member.archive.layout import Base, History, Segment
from kvstore.member.archive.log_tail import LogGap, read_log
from kvstore.member.archive.repository import BadFile, CatalogEntry, Repository


class KeyRequired(Exception):
    """The cluster's history is encrypted with a key that this member does not have."""

    def __init__(self, repository: Repository, locked: CatalogEntry) -> None:
        if repository.keys:
            needed = "" if locked.history.is_format_1 else f" (key ID {locked.header.key_id})"
            reason = (
                f"is encrypted with another key{needed}, and this member will not continue it: "
                "add that key to its --archive-key-file, or start it with another --archive-url"
            )
        else:
            reason = (
                "is encrypted, and this member will not continue it in plaintext: "
                "start it with --archive-key-file, or with another --archive-url"
            )
        super().__init__(f"history {locked.store_id} {reason}")


class Choice(NamedTuple):
    """Either a history to continue, or the parent of a new one."""

    continued: CatalogEntry | None = None
    parent: Parent | None = None
    witness: str = ""  # a fingerprint of the end of the continued history; see entries.witness()
    store_ids: tuple[str, ...] = ()  # the IDs that the store already has; empty for a new store
    ahead: int = 0
    """An archived index that the leader has not applied, or 0 if there is none. If it is set, the choice is valid only
    after the leader has confirmed its leadership, because a newer leader may have archived those entries."""


class _LastEntry(NamedTuple):
    """The last log entry in a history's readable files."""

    log_index: int
    term: int
    witness: str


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
    own_histories = [
        candidate
        for candidate in catalog.values()
        if not set(candidate.identity.data_ids).isdisjoint(data_ids)
    ]
    for candidate in catalog.values():
        # Format 1 encrypts the data IDs, so only the cluster ID in the history's name is known.
        may_be_own = candidate.id.endswith(f"-{cluster_id:x}")
        if repository.keys:  # An older history may use a retired key, so its key is not always required.
            needs_key = may_be_own and not own_histories
        else:
            needs_key = may_be_own or candidate in own_histories or restored_from in candidate.store_ids
        if needs_key and not repository.has_key(candidate):
            raise KeyRequired(repository, candidate)
    if not own_histories:
        source_histories = [entry for entry in catalog.values() if restored_from in entry.store_ids]
        if source_histories:
            origin = max(source_histories, key=lambda entry: entry.history.last)
            return Choice(parent=Parent(origin.id, "restore", origin.history.age_ms))
        return Choice(parent=Parent(restored_from, "restore", 0) if restored_from else None)
    is_one_store = len({candidate.store_id for candidate in own_histories}) == 1
    archived_index = max(candidate.history.last for candidate in own_histories)
    # A history is superseded if the same store has continued it in another history.
    superseded_ids = {
        entry.identity.parent.id
        for entry in own_histories
        if entry.identity.parent
        and entry.identity.parent.id in entry.store_ids
        and not entry.history.is_format_1
    }
    current_histories = [candidate for candidate in own_histories if candidate.id not in superseded_ids]
    own_histories = current_histories or own_histories
    # Prefer a history that can be continued as it is, then the newest one. The best candidate sorts last.
    own_histories.sort(
        key=lambda candidate: (
            candidate.is_encrypted == bool(repository.keys) and not candidate.history.is_format_1
        )
    )
    for candidate in reversed(own_histories):
        history = candidate.history
        reader = repository.reader_of(candidate)
        end = _last_entry(reader, history)
        matches = history.last <= applied and _matches(reader, history, end, log_dir)
        # `matches` is None if the history can no longer be compared with the log.
        if not (matches or (matches is None and is_one_store and archived_index <= applied)):
            continue
        if not repository.has_key(candidate):
            raise KeyRequired(repository, candidate)
        if matches and end and not history.is_format_1 and candidate.is_encrypted == bool(repository.keys):
            return Choice(candidate, witness=end.witness, store_ids=candidate.store_ids)
        # This history cannot be appended to: it is not proven to match the log, or its format or encryption differs. It
        # most likely comes from the same store, though, so the new history is recorded as its continuation.
        return Choice(
            parent=Parent(candidate.id, "continuation", history.age_ms), store_ids=candidate.store_ids
        )
    best_candidate = own_histories[-1]
    if not repository.has_key(best_candidate):
        raise KeyRequired(repository, best_candidate)
    end_indexes = [archived_index, *(candidate.history.last for candidate in own_histories)]
    ahead = min((end for end in end_indexes if end > applied), default=0)
    return Choice(parent=Parent(best_candidate.id, "divergence", best_candidate.history.age_ms), ahead=ahead)


def _matches(repository: Repository, history: History, end: _LastEntry | None, log_dir: str) -> bool | None:
    """Returns whether the leader's log continues a history, or None if that can no longer be determined."""
    for group in history.overlaps():
        if repository.first_conflict(history, group, lambda bad: None) is not None:
            return False
    if end is None:
        return None
    try:
        witness_index = int(end.witness.partition("/")[0])
        entries = read_log(log_dir, witness_index - 1, end.log_index, end.term)
    except LogGap:
        return None
    if entries is None or witness(entries) != end.witness:
        return False
    return True if end.log_index == history.last else None


def _last_entry(repository: Repository, history: History) -> _LastEntry | None:
    """Returns the last entry in the history's readable files, or None if its witness is not known."""
    for file in reversed(history.files):
        with suppress(BadFile):
            if isinstance(file, Segment) and history.is_format_1:
                entries = [stamped.entry for stamped in repository.entries(history, file)]
                return _LastEntry(file.last, entries[-1].term, witness(entries)) if witness(entries) else None
            if not isinstance(file, Base):
                header = repository.header(history, file)
                return _LastEntry(file.last, header.term, header.witness) if header.witness else None
    return None
