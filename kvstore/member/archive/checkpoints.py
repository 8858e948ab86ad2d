"""Checkpoints, which summarize the leader's state after a log entry. Archive files record checkpoints, and a restore
compares its replayed state with them. This module performs no I/O of its own."""

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.member.state.encoding.checksums import SUMS_KEY, decode_sums, with_all_keys
from kvstore.member.state.encoding.records import AUTH, KEYS, LEASE_KEYS, LEASES, META, QUOTAS
from kvstore.member.state.storage import tables

if TYPE_CHECKING:
    from kvstore.member.state.machine import StateMachine

PER_FILE: Final = 64
"""A file keeps about this many checkpoints at most, so that the header of a merged segment stays small."""
_TABLES: Final = (KEYS, LEASES, LEASE_KEYS, AUTH, QUOTAS)
"""The tables whose checksums depend only on the log, and not on the progress of a compaction."""


class Checkpoint(NamedTuple):
    """The state after the log entry `last`."""

    last: int
    revision: int
    key_count: int
    compact_revision: int
    checksum: str = ""
    """The checksum of keys, values, leases, users, roles and quotas. It is "" unless the database was flushed at this
    entry."""

    def difference(self, recorded: Checkpoint) -> str:
        """Returns a clause that says how this state differs from the recorded one, or "" if they agree."""
        for name, actual, expected in (
            ("revision", self.revision, recorded.revision),
            ("number of keys", self.key_count, recorded.key_count),
            ("compaction revision", self.compact_revision, recorded.compact_revision),
        ):
            if actual != expected:
                return f"the {name} is {actual} instead of {expected}"
        if self.checksum and recorded.checksum and self.checksum != recorded.checksum:
            return "the checksum of the keys, leases, users, roles and quotas differs"
        return ""


def applied(machine: StateMachine) -> Checkpoint:
    """Returns the checkpoint of the last applied entry. No entry may be partially applied."""
    return Checkpoint(
        machine.applied_index, machine.revision, machine.keyspace.key_count, machine.compact_revision
    )


def stored(machine: StateMachine) -> Checkpoint:
    """Returns the checkpoint of the database file. The database maintains the checksums, so no data is read."""
    reader = machine.storage.reader
    position, encoded_sums = tables.load_applied(reader), reader.get(META, SUMS_KEY)
    checksum = ""
    if encoded_sums is not None:
        sums = with_all_keys(decode_sums(encoded_sums)[0])
        text = " ".join(str(sums[number] if number < len(sums) else 0) for number in _TABLES)
        checksum = hashlib.sha256(text.encode()).hexdigest()[:16]
    return Checkpoint(
        position.entry_index,
        position.revision,
        tables.load_key_count(reader),
        position.compact_revision,
        checksum,
    )


def observed(machine: StateMachine) -> tuple[Checkpoint, ...]:
    """Returns the checkpoints that are known now, oldest first."""
    if machine.storage.write_buffer.is_partial:
        return (stored(machine),)
    return stored(machine), applied(machine)


def thinned(checkpoints: Iterable[Checkpoint], count: int = PER_FILE) -> tuple[Checkpoint, ...]:
    """Returns the newest checkpoint, and up to `count` evenly spaced checkpoints that have a checksum, oldest first."""
    sorted_checkpoints = sorted(set(checkpoints))
    with_checksum = [checkpoint for checkpoint in sorted_checkpoints if checkpoint.checksum]
    step = max(1, -(-len(with_checksum) // count))  # the division rounds up
    return tuple(sorted({*with_checksum[::-step], *sorted_checkpoints[-1:]}))
