"""Tests reading etcd's write-ahead log, including incomplete and corrupt logs."""

import pytest

from kvstore.etcd_db import wal
from kvstore.etcd_db.wal import BadLog, read
from kvstore.pb.etcdlog_pb2 import Entry
from tests.unit.etcd_db.etcd_log import Writer


def entries(first, last, term=1):
    return [Entry(index=index, term=term, data=b"%d" % index) for index in range(first, last + 1)]


def indexes(log):
    return [(entry.index, entry.term) for entry in log.entries]


def test_log_in_several_files(tmp_path):
    writer = Writer(tmp_path)
    writer.file(0, entries(1, 5))
    writer.file(6, entries(6, 9))
    log = read(str(tmp_path), 0)
    assert indexes(log) == [(index, 1) for index in range(1, 10)]
    assert (log.metadata.node_id, log.metadata.cluster_id) == (1, 2)
    assert [entry.data for entry in read(str(tmp_path), 6).entries] == [b"7", b"8", b"9"]
    filtered = read(str(tmp_path), 6, lambda entry: entry.index > 8)
    assert [entry.data for entry in filtered.entries] == [b"", b"", b"9"]


def test_entries_of_a_later_term_replace_earlier_ones(tmp_path):
    Writer(tmp_path).file(0, entries(1, 5) + entries(4, 4, term=2))
    assert indexes(read(str(tmp_path), 0)) == [(1, 1), (2, 1), (3, 1), (4, 2)]


def test_incomplete_last_record_is_ignored(tmp_path):
    writer = Writer(tmp_path)
    path = writer.file(0, [*entries(1, 2), Entry(index=3, term=1, data=b"x" * 3000)])
    data = path.read_bytes()
    offset = data.index(b"x" * 3000) + 1000
    path.write_bytes(data[:offset] + bytes(len(data) - offset))
    assert indexes(read(str(tmp_path), 0)) == [(1, 1), (2, 1)]
    path.write_bytes(data[:offset])
    assert indexes(read(str(tmp_path), 0)) == [(1, 1), (2, 1)]


def test_a_growing_log_is_read_incrementally(tmp_path):
    writer = Writer(tmp_path)
    path = writer.file(0, entries(1, 3))
    data = path.read_bytes()
    # The last entry is only partly written. b"\x22\x013" is the encoding of its data field, b"3".
    path.write_bytes(data[: data.index(b"\x22\x013") + 2])
    reader = wal.LogReader(str(tmp_path), 0)

    def new_indexes():
        records = reader.records(is_growing=True)
        return [Entry.FromString(record.data).index for record in records if record.type == wal.ENTRY]

    assert new_indexes() == [1, 2]
    path.write_bytes(data)
    assert new_indexes() == [3]
    writer.file(4, entries(4, 5))
    assert new_indexes() == [4, 5]
    assert new_indexes() == []


def test_damaged_log_is_reported(tmp_path):
    writer = Writer(tmp_path)
    first = writer.file(0, entries(1, 5))
    intact_data = first.read_bytes()
    first.write_bytes(intact_data.replace(b"\x22\x013", b"\x22\x01!"))
    with pytest.raises(BadLog, match="fails its checksum"):
        read(str(tmp_path), 0)
    writer.file(6, entries(6, 6))
    # This truncates a segment that is not the last.
    first.write_bytes(intact_data[: intact_data.index(b"\x22\x014")])
    with pytest.raises(BadLog, match="does not follow"):
        read(str(tmp_path), 0)


def test_missing_entries_are_reported(tmp_path):
    with pytest.raises(BadLog, match="no write-ahead log"):
        read(str(tmp_path), 0)
    writer = Writer(tmp_path)
    writer.file(6, entries(6, 9))
    assert indexes(read(str(tmp_path), 5))[0] == (6, 1)
    with pytest.raises(BadLog, match="entries 3 to 5 are missing"):
        read(str(tmp_path), 2)
