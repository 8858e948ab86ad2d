"""Tests the log's format, and its recovery from corruption.

A frame is one write of records. `chain` is a checksum that covers a frame and all earlier frames. A seal is a frame
that proves that the frame before it was completely written. A release deletes old segments.
"""

import hashlib
import random
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.wal.format import (
    FRAME_MAGIC,
    HEADER,
    Boot,
    DecodeError,
    SegmentHeader,
    WalMetadata,
    decode_frame,
    decode_records,
    encode_frame,
    encode_preamble,
    encode_record,
    salt_of,
)
from kvstore.member.wal.log import Wal, WalCorrupt, WalError
from raft.log import Entry, EntryKind, HardState
from raft.types import SnapshotMeta
from tests.support.depth import sample, scaled
from tests.support.fixtures.raft_messages import confs, u64
from tests.unit.wal.reference_run import (
    CONF,
    DIRECTORY,
    METADATA,
    Model,
    batch_of,
    execute,
    matches_model,
    new_log,
    plan,
)
from tests.unit.wal.simulated_disk import SimulatedDisk

SEGMENT_1 = f"{DIRECTORY}/{1:016x}.wal"
records = st.one_of(
    st.builds(Entry, u64, u64, st.binary(max_size=300), st.sampled_from(EntryKind)),
    st.builds(HardState, u64, u64, u64),
    st.builds(SnapshotMeta, u64, u64, confs),
    st.builds(WalMetadata, u64, u64, u64, u64),
    st.builds(SegmentHeader, u64, u64, u64, u64, st.integers(0, 2**32 - 1)),
    st.builds(Boot, u64),
    confs,
)


def reopen(disk):
    wal, recovered = Wal.open(DIRECTORY, disk, 4096)
    wal.close()
    return recovered


def test_format_is_unchanged():
    """Golden bytes: a change needs a new segment magic, and a way to read the old format."""
    frame, size, chain = encode_frame(
        encode_record(Entry(7, 3, b"data", EntryKind.CONFIG)), number=9, chain=0x1234, salt=salt_of(METADATA)
    )
    assert (
        encode_preamble(2, 0xABCD).hex() == "4b565357414c0001" + "0000000000000002" + "0000abcd" + "df8ce932"
    )
    assert b"".join(frame).hex() == (
        "f54b5666" + "0000001a" + "0000000000000009" + "00bdd910" + "141d3692"
        "07" + "00000015" + "0000000000000007" + "0000000000000003" + "01" + "64617461" + "000000000000"
    )
    assert (size, chain) == (56, 0x00BDD910)
    disk, wal = new_log(1024)
    batch = batch_of(Entry(1, 1, b"first"), hard_state=HardState(1, 2, 0))
    batch.add(None, SnapshotMeta(5, 1, CONF), [Entry(6, 1, b"x" * 600)])
    wal.append(batch)
    wal.append(batch_of(Entry(7, 1, b"y" * 600)))
    wal.close()
    assert disk.list(DIRECTORY) == [f"{sequence:016x}.wal" for sequence in range(1, 5)]
    log = b"".join(disk.contents(f"{DIRECTORY}/{name}") for name in disk.list(DIRECTORY))
    assert hashlib.sha256(log).hexdigest()[:16] == "920e9522dac66ea9"


@given(st.lists(records, max_size=8))
def test_records_round_trip(written):
    payload = b"".join(map(encode_record, written))
    buffers, size, chain = encode_frame(payload, number=1, chain=5, salt=6)
    data = b"".join(buffers)
    assert len(data) == size
    frame = decode_frame(data, 0, number=1, chain=5, salt=6)
    assert (frame.records, frame.end, frame.chain) == (written, size, chain)


@pytest.mark.parametrize("record_type", range(9))
def test_huge_length_is_refused_without_allocation(record_type):
    with pytest.raises(DecodeError, match="4294967295 bytes"):
        decode_records(bytes([record_type]) + b"\xff\xff\xff\xff" + b"tail")
    head = HEADER.pack(FRAME_MAGIC, 2**32 - 1, 1, 0, 0)[:-4]
    with pytest.raises(DecodeError, match="does not fit"):
        decode_frame(head + zlib.crc32(head, 0).to_bytes(4, "big"), 0, number=1, chain=0, salt=0)


@pytest.mark.parametrize("seed", range(scaled(30)))
def test_reopened_log_has_everything(seed):
    disk, promised = SimulatedDisk(), list[Model]()
    execute(disk, plan(seed, 60), promised)
    assert matches_model(reopen(disk), promised[0])


def test_create_refuses_a_directory_with_a_log():
    disk = SimulatedDisk()
    assert not Wal.exists(DIRECTORY, disk)
    Wal.create(DIRECTORY, METADATA, CONF, disk, 4096).close()
    assert Wal.exists(DIRECTORY, disk)
    with pytest.raises(WalError, match="there is a write-ahead log in /wal already"):
        Wal.create(DIRECTORY, METADATA, CONF, disk, 4096)


def test_replaced_entries_do_not_return_after_a_release():
    """Entries 5 to 9 of term 1 are replaced by entries of term 2 in a later segment. After the first segment is
    released, the base of the log is entry 5 of term 2."""
    disk, wal = new_log()
    wal.append(batch_of(*[Entry(i, 1, b"x" * 300) for i in range(1, 10)]))
    wal.append(batch_of(*[Entry(i, 2, b"y" * 400) for i in range(5, 10)], hard_state=HardState(2, 0, 9)))
    assert wal.release(9) == 1
    wal.close()
    recovered = reopen(disk)
    assert (recovered.base_index, recovered.base_term) == (5, 2)
    assert recovered.entries == [Entry(i, 2, b"y" * 400) for i in range(6, 10)]


# Corruption


def test_any_flipped_bit_is_detected_or_harmless():
    """If the log still opens, its content is unchanged: the bit was in unused space behind the last frame, or in the
    last seal, which may be lost."""
    disk, promised = SimulatedDisk(), list[Model]()
    execute(disk, plan(11, 14), promised, segment_bytes=1024)
    detected = harmless = 0
    for name in disk.list(DIRECTORY):
        path = f"{DIRECTORY}/{name}"
        used_bytes = len(disk.contents(path).rstrip(b"\x00"))
        for offset in sample(range(disk.size(path)), 100):
            corrupt_disk = disk.copy()
            corrupt_disk.flip(path, offset, random.Random(offset).randrange(8))
            try:
                _, recovered = Wal.open(DIRECTORY, corrupt_disk, 1024)
            except WalCorrupt as error:
                detected += 1
                assert error.path == path, f"flip at {path}:{offset} blamed on {error}"
                continue
            harmless += 1
            assert matches_model(recovered, promised[0]), f"flip at {path}:{offset} changed what was found"
            is_last_segment = name == disk.list(DIRECTORY)[-1]
            assert offset >= used_bytes - (HEADER.size if is_last_segment else 0), (
                f"flip at {path}:{offset} was not detected"
            )
    assert detected and harmless


def test_damaged_last_frame_counts_as_torn_unless_sealed():
    for sealed in (False, True):
        disk, wal = new_log()
        wal.append(batch_of(Entry(1, 1, b"first")))
        wal.append(batch_of(Entry(2, 1, b"second" + b"tail" * 100)))
        if sealed:
            wal.seal()
        disk = disk.copy()
        disk.flip(SEGMENT_1, disk.contents(SEGMENT_1).index(b"second"))
        if sealed:
            with pytest.raises(WalCorrupt, match=r"the frame at byte \d+ was written after it"):
                Wal.open(DIRECTORY, disk, 4096)
        else:
            assert reopen(disk).entries == [Entry(1, 1, b"first")]
            assert b"tail" not in disk.contents(SEGMENT_1)


def test_torn_frame_with_data_that_looks_like_a_frame():
    disk, wal = new_log()
    fake_frame = b"".join(encode_frame(b"", number=1000, chain=0, salt=0)[0])
    wal.append(batch_of(Entry(1, 1, b"first")))
    wal.append(batch_of(Entry(2, 1, fake_frame * 3)))
    disk = disk.copy()
    disk.flip(SEGMENT_1, disk.contents(SEGMENT_1).index(fake_frame) - 30)
    assert reopen(disk).entries == [Entry(1, 1, b"first")]


@pytest.mark.parametrize("missing", [0, 1, -2])
def test_missing_segment_is_detected(missing):
    disk, promised = SimulatedDisk(), list[Model]()
    execute(disk, [step for step in plan(4, 60) if not step.release], promised)
    names = disk.list(DIRECTORY)
    assert len(names) > 4
    disk.unlink(f"{DIRECTORY}/{names[missing]}")
    if missing == 0:
        recovered = reopen(disk)  # looks like a release; the driver checks base_index against the state
        assert recovered.base_index > 0
        return
    with pytest.raises(WalCorrupt, match=r"segment \d+ follows segment \d+"):
        Wal.open(DIRECTORY, disk, 4096)


def test_segment_of_another_copy_of_the_log_is_detected():
    """Both copies were continued independently: all numbers and states agree, but not the data."""
    disks = []
    for data in (b"x", b"y"):
        disk, wal = new_log()
        for index in range(1, 10):
            wal.append(batch_of(Entry(index, 1, data * 500)))
        wal.close()
        disks.append(disk)
    mixed_disk, other_disk = disks
    handle = mixed_disk.open(f"{DIRECTORY}/{2:016x}.wal", create=True)
    mixed_disk.write(handle, [other_disk.contents(f"{DIRECTORY}/{2:016x}.wal")], offset=0)
    with pytest.raises(WalCorrupt, match="the segment does not continue the one before"):
        Wal.open(DIRECTORY, mixed_disk, 4096)


def test_truncated_segment_is_detected():
    disk, wal = new_log()
    wal.close()
    disk.truncate(disk.open(SEGMENT_1), 4000)
    with pytest.raises(WalCorrupt, match="segment 1 of 4096 bytes, found 1 of 4000"):
        Wal.open(DIRECTORY, disk, 4096)


def test_empty_directory_is_refused():
    with pytest.raises(WalCorrupt, match="/wal at byte 0: there is no segment"):
        Wal.open(DIRECTORY, SimulatedDisk(), 4096)
