"""The encoding of raft messages."""

import struct
from dataclasses import fields, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.member.wal import raft_codec
from kvstore.member.wal.raft_codec import PeerProtocolError, decode_message, encode_message
from raft import messages as m
from raft.log import Entry, EntryKind
from raft.types import SnapshotMeta
from tests.support.depth import scaled
from tests.support.fixtures.raft_messages import confs, u64

SENDER, TO = 0xA1, 0xB2
FIELD_STRATEGIES = {
    "sender": st.just(SENDER),
    "to": st.just(TO),
    "entries": st.just([]),
    "meta": st.builds(SnapshotMeta, u64, u64, confs),
    **dict.fromkeys(("granted", "force", "reject", "ok"), st.booleans()),
}


def messages(kind):
    """Generates messages with arbitrary values in every field, to detect a field that the codec drops."""
    return st.builds(kind, *(FIELD_STRATEGIES.get(field.name, u64) for field in fields(kind)))


@st.composite
def appends(draw):
    count = draw(st.integers(0, 5))
    prev_term, *terms, term = sorted(draw(st.lists(u64, min_size=count + 2, max_size=count + 2)))
    prev_index = draw(st.integers(0, 2**63))
    entries = [
        Entry(
            prev_index + 1 + offset,
            entry_term,
            draw(st.binary(max_size=100)),
            draw(st.sampled_from(EntryKind)),
        )
        for offset, entry_term in enumerate(terms)
    ]
    position = {"term": term, "prev_index": prev_index, "prev_term": prev_term}
    return replace(draw(messages(m.AppendEntries)), entries=entries, **position)


any_message = st.one_of(
    *(messages(kind) for kind in m.Message.__args__ if kind not in (m.AppendEntries, m.AppendResponse)),
    appends(),
    messages(m.AppendResponse).filter(lambda response: response.reject),
    st.builds(m.AppendResponse, st.just(SENDER), st.just(TO), u64, u64),
)


def encoded(message):
    parts = []
    size = encode_message(message, parts)
    data = b"".join(parts)
    assert len(data) == size
    return data


@given(any_message, st.binary(max_size=5))
@settings(max_examples=scaled(200))
def test_messages_round_trip(message, padding):
    data = encoded(message)
    start, end = len(padding), len(padding) + len(data)
    assert decode_message(padding + data + padding, start, end, sender=SENDER, to=TO) == message


def test_layout_is_unchanged():
    """Golden bytes: a change needs a new protocol number."""
    entry = Entry(8, 3, b"data", EntryKind.CONFIG)
    append = m.AppendEntries(SENDER, TO, 4, prev_index=7, prev_term=2, entries=[entry], commit=6)
    assert encoded(append).hex() == (
        "05" + "0000000000000004" + "0000000000000007" + "0000000000000002" + "0000000000000006" + "00000001"
        "0000000000000003" + "01" + "00000004" + "64617461"
    )
    assert encoded(m.Heartbeat(SENDER, TO, 4, 6, 5)).hex() == "07" + f"{4:016x}{6:016x}{5:016x}"
    assert raft_codec.PROTOCOL == 1


def test_reserved_field_of_an_accepted_append_is_ignored():
    """Members of earlier releases set the field to 1 while none of their clients waits for a commit."""
    response = m.AppendResponse(SENDER, TO, 4, 9)
    data = bytearray(encoded(response))
    data[18:26] = (1).to_bytes(8, "big")
    assert decode_message(bytes(data), 0, len(data), sender=SENDER, to=TO) == response


def test_entry_data_is_included_by_reference():
    entry = Entry(1, 1, b"x" * 1000)
    parts = []
    encode_message(m.AppendEntries(SENDER, TO, 1, 0, 0, [entry]), parts)
    assert any(part is entry.data for part in parts)


@given(any_message, st.integers(0, 1000))
def test_truncated_messages_are_rejected(message, end):
    data = encoded(message)
    with pytest.raises(PeerProtocolError):
        decode_message(data, 0, end % len(data), sender=SENDER, to=TO)


def append_of(*terms):
    entries = [Entry(8 + offset, term, b"") for offset, term in enumerate(terms)]
    return encoded(m.AppendEntries(SENDER, TO, term=5, prev_index=7, prev_term=1, entries=entries))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (append_of(3, 2), "entry 9 has term 2, which is not between 3 and 5"),
        (append_of(6), "entry 8 has term 6, which is not between 1 and 5"),
        (append_of(0), "entry 8 has term 0, which is not between 1 and 5"),
        (struct.pack(">BQQQQI", 5, 1, 0, 0, 0, 2**32 - 1) + bytes(100), "4294967295 entries in 100 bytes"),
        (struct.pack(">BQQQQIQBI", 5, 1, 0, 0, 0, 1, 1, 9, 0), "unknown entry kind 9"),
        (struct.pack(">BQB", 4, 1, 2), "flag has the value 2"),
    ],
)
def test_impossible_values_are_refused(data, reason):
    with pytest.raises(PeerProtocolError, match=reason):
        decode_message(data, 0, len(data), sender=SENDER, to=TO)


CONF_TEMPLATE = b'{"voters":[%s],"voters_outgoing":[],"learners":[],"learners_next":[],"auto_leave":%s}'


@pytest.mark.parametrize(
    "data",
    [
        *(b"", b"{}", b"[]", b"\xff", b"[" * 100_000),
        *(CONF_TEMPLATE % (voter, b"false") for voter in (b"0", b"true", b"%d" % 2**64, b"9" * 5000)),
        CONF_TEMPLATE % (b"1", b"0"),
    ],
)
def test_malformed_conf_states_are_refused(data):
    with pytest.raises(ValueError):
        raft_codec.decode_conf_state(data)
