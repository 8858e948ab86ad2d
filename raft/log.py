"""The log of one node: its entries after a snapshot, and how far they are written, committed and applied.

    base ≤ applied ≤ applying ≤ committed ≤ last            base ≤ durable ≤ writing ≤ last

Entries up to `stored` are only on disk, to save memory. They are applied and durable, so only followers still need
them. The driver reads them on request.

committed may be ahead of durable: a quorum has the entry on disk, and this node need not be part of that quorum.
Invariants: indices have no gaps, terms never decrease, and no entry up to committed is ever truncated.

Classes that are created for every put have a handwritten __init__. mypyc compiles it, but would run the one that
dataclass() generates in the interpreter (docs/explanation/decisions/0006-compiled.md).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice

from raft import membership
from raft.types import NOBODY, ConfState, Index, NodeID, Term

FREED_AT_ONCE = 1_000  # the maximum number of entries that one free_memory() call evicts
ENTRY_BYTES = 150  # the memory overhead of an entry, excluding its data


class EntryKind(IntEnum):
    NORMAL = 0
    CONFIG = 1


@dataclass(slots=True, init=False)
class Entry:
    """A log entry. data is opaque to raft; b"" is the no-op that a new leader appends."""

    index: Index
    term: Term
    data: bytes
    kind: EntryKind

    def __init__(self, index: Index, term: Term, data: bytes, kind: EntryKind = EntryKind.NORMAL) -> None:
        self.index = index
        self.term = term
        self.data = data
        self.kind = kind

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


@dataclass(slots=True, init=False, order=True, unsafe_hash=True)
class EntryID:
    """Identifies an entry. Two logs that both hold it are equal up to it (log matching). Treat as immutable."""

    term: Term
    index: Index

    def __init__(self, term: Term, index: Index) -> None:
        self.term = term
        self.index = index

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


@dataclass(slots=True, init=False, unsafe_hash=True)
class HardState:
    """What a node must remember across restarts. It is written as one record, so a crash cannot keep the term and lose
    its vote. Treat as immutable."""

    term: Term
    vote: NodeID
    commit: Index

    def __init__(self, term: Term = 0, vote: NodeID = NOBODY, commit: Index = 0) -> None:
        self.term = term
        self.vote = vote
        self.commit = commit


class RaftLog:
    """Holds a node's entries and configurations, and tracks how far they are written, committed and applied."""

    __slots__ = (
        "_bytes",
        "_entries",
        "_terms",
        "applied",
        "applying",
        "base",
        "base_term",
        "committed",
        "configs",
        "durable",
        "stored",
        "writing",
    )

    def __init__(
        self,
        *,
        base: Index,
        base_term: Term,
        entries: Sequence[Entry],
        committed: Index,
        conf: ConfState,
        conf_index: Index,
        terms: Terms | None = None,
    ) -> None:
        """`conf` is the configuration as of `conf_index`, which is at least `base`. Later CONFIG entries replace it.
        `terms` has the terms of the entries after `base` that are only on disk."""
        self.base = base  # the last index that the snapshot covers; the first entry is at base + 1
        self.base_term = base_term
        self._terms = terms or Terms()  # from base + 1 to stored
        self.stored = max(base, self._terms.last_index)
        self._entries = list(entries)  # from stored + 1 on
        for offset, entry in enumerate(self._entries):
            assert entry.index == self.stored + 1 + offset, (
                f"entry {entry} is not at {self.stored + 1 + offset}"
            )
        self._bytes = _size_of(self._entries)
        assert base <= committed <= self.last_index, f"{base} ≤ {committed} ≤ {self.last_index} is broken"
        self.committed = committed
        # The first known configuration and all later ones, each with its index. The last one is in force.
        self.configs: list[tuple[Index, ConfState]] = [(conf_index, conf)]
        self._add_configs(entry for entry in self._entries if entry.index > conf_index)
        self.applied = base  # the driver has applied the entries up to here
        self.applying = base  # the driver has been given the entries up to here to apply
        self.writing = self.last_index  # the driver has been given the entries up to here to write
        self.durable = self.last_index  # the driver has written the entries up to here

    @property
    def conf(self) -> ConfState:
        """The configuration in force: the newest in the log, committed or not (thesis 4.1)."""
        return self.configs[-1][1]

    @property
    def conf_index(self) -> Index:
        """The index of the entry that introduced the current configuration."""
        return self.configs[-1][0]

    def conf_at(self, index: Index) -> ConfState:
        """The configuration as of index, which must be at least the index of the first known one."""
        found = next((conf for at, conf in reversed(self.configs) if at <= index), None)
        assert found is not None, f"no configuration as of {index}: they begin at {self.configs[0][0]}"
        return found

    def possible_confs(self) -> Iterator[ConfState]:
        """The configurations that may turn out to be the committed one: from the newest back to the last that is known
        to be committed."""
        for index, conf in reversed(self.configs):
            yield conf
            if index <= self.committed:
                return

    def _add_configs(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.kind == EntryKind.CONFIG:
                self.configs.append((entry.index, membership.decode(entry.data)[0]))

    @property
    def first_index(self) -> Index:
        return self.base + 1

    @property
    def last_index(self) -> Index:
        return self.stored + len(self._entries)

    @property
    def last_term(self) -> Term:
        if self._entries:
            return self._entries[-1].term
        return self.base_term if self.stored == self.base else self._terms.at(self.stored)

    def last_id(self) -> EntryID:
        return EntryID(self.last_term, self.last_index)

    def term(self, index: Index) -> Term | None:
        """The term of the entry at index. None if it is compacted or does not exist yet."""
        offset = index - self.stored - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset].term
        if index == self.base:
            return self.base_term
        return self._terms.at(index) if self.base < index <= self.stored else None

    def last_stored_of_term(self, index: Index) -> Index:
        """Returns the index of the last disk-only entry that has the same term as the entry at `index`."""
        return self._terms.last_of(index)

    def entry(self, index: Index) -> Entry:
        assert self.stored < index <= self.last_index, f"no entry {index} in {self.stored}..{self.last_index}"
        return self._entries[index - self.stored - 1]

    def slice(self, first: Index, last: Index, *, bytes_max: int) -> list[Entry]:
        """The entries from first to last, both included, up to bytes_max of data. At least one entry if there is
        any."""
        assert first > self.stored, f"{first} is not in memory, which begins after {self.stored}"
        entries = self._entries[first - self.stored - 1 : last - self.stored]
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.data)
            if size > bytes_max and count:
                return entries[:count]
        return entries

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Whether a log that ends with last_index@last_term is at least as complete as this one (thesis 3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def append(self, entries: Sequence[Entry]) -> None:
        """Adds entries at the end. A configuration among them takes effect immediately."""
        self._entries.extend(entries)
        self._bytes += _size_of(entries)
        self._add_configs(entries)

    def try_append(self, prev_index: Index, prev_term: Term, entries: Sequence[Entry]) -> Index | None:
        """Adds the leader's entries that follow prev_index@prev_term, and truncates the log where it conflicts with
        them. Returns the last index up to which the log now equals the leader's, or None if it does not hold prev.
        Matching entries are kept: a delayed, shorter message removes nothing."""
        if self.term(prev_index) != prev_term:
            return None
        last_new = prev_index + len(entries)
        for offset, entry in enumerate(entries):
            if entry.index > self.last_index:
                self.append(entries[offset:])
                break
            if entry.index > self.base and self.term(entry.index) != entry.term:
                self._truncate_to(entry.index - 1)
                self.append(entries[offset:])
                break
        return last_new

    def _truncate_to(self, index: Index) -> None:
        assert index >= self.committed, f"truncating to {index} would lose committed {self.committed}"
        self._bytes -= _size_of(self._entries[index - self.stored :])
        del self._entries[index - self.stored :]
        while self.configs[-1][0] > index:
            self.configs.pop()
        self.writing = min(self.writing, index)
        self.durable = min(self.durable, index)

    def conflict_hint(self, index: Index, term: Term) -> tuple[Index, Term]:
        """The last entry, as (index, term), that is at or before `index` and has at most `term`. The other log differs
        from this one above it, so a single reply skips all entries of the conflicting terms."""
        index = min(index, self.last_index)
        if index < self.base:
            return index, 0
        while index > self.stored:
            here = self._entries[index - self.stored - 1].term
            if here <= term:
                return index, here
            index -= 1
        index = min(index, self._terms.last_up_to(term))
        return (index, self._terms.at(index)) if index > self.base else (self.base, self.base_term)

    def commit_to(self, index: Index) -> bool:
        """Advances `committed` to `index`, which must be in the log. Returns False if it was already that high."""
        if index <= self.committed:
            return False
        assert index <= self.last_index, f"commit {index} is beyond the last entry {self.last_index}"
        self.committed = index
        return True

    # Progress of the driver's writing and applying

    def next_unwritten(self) -> list[Entry]:
        """Returns the entries that the driver has not been given to write yet, and advances `writing`."""
        entries = self._entries[self.writing - self.stored :]
        self.writing = self.last_index
        return entries

    def next_committed(self, *, bytes_max: int) -> list[Entry]:
        """Returns committed entries that the driver has not been given to apply yet, and advances `applying`."""
        if self.applying >= self.committed:
            return []
        entries = self.slice(self.applying + 1, self.committed, bytes_max=bytes_max)
        self.applying = entries[-1].index
        return entries

    def mark_durable(self, last: EntryID) -> bool:
        """The driver has written the entries up to `last`. Returns False if that entry has been overwritten since: then
        the write says nothing about the entry that has this index now (the ABA problem)."""
        if self.term(last.index) != last.term or last.index <= self.base:
            return False
        if last.index > self.durable:
            self.durable = last.index
        return True

    def applied_to(self, index: Index) -> None:
        assert index <= self.applying, f"applied {index}, but was given entries up to {self.applying} only"
        self.applied = max(self.applied, index)

    def compact(self, index: Index) -> None:
        """Removes the entries up to and including index, which becomes the base."""
        assert index <= self.applied, f"compacting to {index} beyond applied {self.applied}"
        if index <= self.base:
            return
        term = self.term(index)
        assert term is not None, f"no entry {index} to compact to"
        if index > self.stored:
            self._remove_to(index)
        self._terms.remove_to(index)
        while len(self.configs) > 1 and self.configs[1][0] <= index:
            del self.configs[0]
        self.base, self.base_term = index, term
        self.writing = max(self.writing, index)
        self.durable = max(self.durable, index)

    def is_backlogged(self, bytes_max: int) -> bool:
        """Returns whether the entries in memory exceed `bytes_max` while committed entries wait to be applied or
        written. Such a backlog clears without further messages. Uncommitted entries alone never count as a backlog,
        because committing them may require more entries."""
        return self._bytes > bytes_max and min(self.applied, self.durable) < self.committed

    def free_memory(self, bytes_max: int) -> None:
        """If the entries in memory exceed `bytes_max`, evicts the oldest ones, down to half of that limit. Evicts only
        entries that are applied and durable, and at most FREED_AT_ONCE per call."""
        if self._bytes <= bytes_max:
            return
        last, size = self.stored, self._bytes
        for entry in islice(self._entries, FREED_AT_ONCE):
            if size <= bytes_max // 2 or entry.index > self.applied or entry.index > self.durable:
                break
            last, size = entry.index, size - len(entry.data) - ENTRY_BYTES
            self._terms.add(last, entry.term)
        self._remove_to(last)

    def _remove_to(self, index: Index) -> None:
        """Evicts the entries up to and including `index` from memory."""
        removed = self._entries[: index - self.stored]
        self._bytes -= _size_of(removed)
        del self._entries[: index - self.stored]
        self.stored = index

    def restore(self, index: Index, term: Term, conf: ConfState) -> None:
        """Replaces the whole log with a received snapshot. No old entry is kept (ScyllaDB 9551)."""
        assert index > self.committed, f"a snapshot at {index} is behind committed {self.committed}"
        self._entries.clear()
        self._terms, self._bytes = Terms(), 0
        self.configs = [(index, conf)]
        self.base, self.base_term = index, term
        self.stored = index
        self.committed = self.applied = self.applying = self.writing = self.durable = index


def _size_of(entries: Iterable[Entry]) -> int:
    """Returns the memory that the entries use, in bytes."""
    return sum([len(entry.data) + ENTRY_BYTES for entry in entries])


class Terms:
    """The terms of consecutive entries that are not in memory. They never decrease, so a log has few different ones."""

    __slots__ = ("_lasts", "_terms")

    def __init__(self) -> None:
        self._lasts: list[Index] = []  # the last index of each term
        self._terms: list[Term] = []

    @property
    def last_index(self) -> Index:
        """The index of the last entry, or 0 if there are no entries."""
        return self._lasts[-1] if self._lasts else 0

    def add(self, last: Index, term: Term) -> None:
        """Records that the entries after `last_index`, up to `last`, belong to this term."""
        if self._terms and self._terms[-1] == term:
            self._lasts[-1] = last
        else:
            self._lasts.append(last)
            self._terms.append(term)

    def at(self, index: Index) -> Term:
        return self._terms[bisect_left(self._lasts, index)]

    def last_of(self, index: Index) -> Index:
        """Returns the last index that has the same term as the entry at `index`."""
        return self._lasts[bisect_left(self._lasts, index)]

    def last_up_to(self, term: Term) -> Index:
        """The last index that has at most this term; 0 if there is none."""
        return max((last for last, at in zip(self._lasts, self._terms) if at <= term), default=0)

    def remove_to(self, index: Index) -> None:
        """Removes the entries up to and including index."""
        count = bisect_left(self._lasts, index + 1)
        del self._lasts[:count], self._terms[:count]

    def truncate_to(self, index: Index) -> None:
        """Removes the entries after index."""
        count = bisect_left(self._lasts, index)
        if count < len(self._lasts):
            self._lasts[count] = index
            del self._lasts[count + 1 :], self._terms[count + 1 :]
