"""Entries are read from the log while it is written. Opening the log loads only the entries that are not applied
yet."""

from random import Random

import pytest

from kvstore.member.wal import reading
from kvstore.member.wal.log import Batch, Wal
from raft import Entry, SnapshotMeta, StoredEntries
from tests.support.depth import scaled
from tests.unit.wal.reference_run import CONF, DIRECTORY, batch_of, new_log


def read_all(wal, expected):
    """Reads the entries as a leader does: one term at a time, repeating reads that return only a part."""
    entries = []
    while len(entries) < len(expected):
        first = expected[len(entries)]
        last = max(entry.index for entry in expected if entry.term == first.term)
        batch = wal.read(StoredEntries(2, first.index, last, first.term))()
        assert batch, f"{first} is not found"
        entries += batch
    return entries


@pytest.mark.parametrize("seed", range(scaled(30)))
def test_every_entry_is_found_whatever_it_replaced(seed, monkeypatch):
    rng, (disk, wal) = Random(seed), new_log()
    monkeypatch.setattr(reading, "READ_BYTES", rng.choice((100, 1000, 1 << 20)))
    log, term = list[Entry](), 1
    for _ in range(100):
        frame = Batch()
        for _ in range(rng.randint(1, 3)):
            if rng.random() < 0.2:  # another leader replaces the last entries
                term += 1
                del log[len(log) - rng.randint(0, min(len(log), 8)) :]
            count, size = rng.randint(1, 4), rng.choice((0, 30, 300, 6000))
            new_entries = [
                Entry(len(log) + offset, term, rng.randbytes(size)) for offset in range(1, count + 1)
            ]
            log += new_entries
            frame.add(None, None, new_entries)
        wal.append(frame)
        if rng.random() < 0.1:
            wal.seal()
    assert read_all(wal, log) == log
    applied = rng.randint(0, len(log))
    wal.close()
    wal, recovered = Wal.open(DIRECTORY, disk, 4096, applied=applied)
    assert recovered.entries == log[applied:]
    assert [recovered.term(entry.index) for entry in log] == [entry.term for entry in log]
    assert (recovered.last_index, recovered.last_term) == (len(log), log[-1].term)
    assert recovered.term(len(log) + 1) is None
    assert read_all(wal, log) == log
    wal.append(batch_of(Entry(len(log) + 1, term, b"more")))
    wal.release(len(log) // 2)
    sizes = wal.marks.sizes()
    assert sizes == sorted(sizes)
    remaining_entries = log[sizes[0][0] :]
    assert len(log) // 2 <= len(remaining_entries) < len(log)
    assert read_all(wal, remaining_entries) == remaining_entries


def test_entries_that_were_released_or_replaced_by_a_snapshot_are_not_found():
    _, wal = new_log()
    for index in range(1, 30):
        wal.append(batch_of(Entry(index, 1, bytes(1000))))
    read_later = wal.read(StoredEntries(2, 1, 9, 1))
    wal.release(20)
    assert wal.read(StoredEntries(2, 1, 9, 1))() == []
    with pytest.raises(FileNotFoundError):
        read_later()
    wal.append(batch_of(snapshot=SnapshotMeta(50, 2, CONF)))
    wal.append(batch_of(Entry(51, 2, b"new")))
    assert wal.read(StoredEntries(2, 25, 29, 1))() == []
    assert wal.read(StoredEntries(2, 51, 51, 2))() == [Entry(51, 2, b"new")]
