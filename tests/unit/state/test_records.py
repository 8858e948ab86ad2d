"""The record format, and the search through a key's versions."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.member.state.encoding.records import ANCHOR_EVERY, KV_AT, bound, key_of, version_at
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.mvcc.versions import lease_of
from kvstore.member.state.storage.write_buffer import WriteBuffer


class EmptyStore:
    """A store without committed versions."""

    def latest(self, key):
        return None

    def version(self, position):
        return None


def version_chain(count):
    """Returns the records of a key that was put `count` times, at revisions 2, 3, …, and a dictionary of them by
    position (their encoded revision).
    """
    write_buffer = WriteBuffer()
    keyspace = Keyspace(EmptyStore(), write_buffer, revision=1, compact_revision=0)
    for number in range(count):
        keyspace.put(b"k", b"%d" % number, 0, keyspace.current(b"k"))
        keyspace.end()
    records = write_buffer.active_memtable.records
    return records, {record[:12]: record for record in records}


@pytest.mark.parametrize("count", [1, 2, 63, 64, 65, 128, 129, 1000])
def test_any_version_is_found_in_few_steps(count):
    records, by_position = version_chain(count)
    for index, record in enumerate(records):
        steps = []

        def fetch(position, steps=steps):
            steps.append(position)
            return by_position[position]

        assert version_at(records[-1], bound(index + 2), fetch) == record
        assert len(steps) <= count // ANCHOR_EVERY + ANCHOR_EVERY + 1
    assert version_at(records[-1], bound(1), by_position.get) is None


@pytest.mark.parametrize("record", [b"", bytes(60), bytes(KV_AT) + b"\x0a\x05ab"])
def test_malformed_records_are_refused(record):
    with pytest.raises(ValueError, match="record"):
        key_of(record)


@given(st.binary(max_size=20), st.integers(-(1 << 63), (1 << 63) - 1))
@example(b"0}", 0)  # the value looks like an encoded lease field
@example(b"v" * 128, -1)  # the longest varint
def test_lease_of_a_record(value, lease):
    keyspace = Keyspace(EmptyStore(), WriteBuffer(), revision=1, compact_revision=0)
    keyspace.put(b"k", value, lease, None)
    assert lease_of(keyspace.current(b"k").record) == lease
