"""kvstore/transport/wire/messages.py: gRPC messages from fragments of DATA."""

import gzip
import tracemalloc
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.rpc import Status
from kvstore.transport.wire.messages import MessageFault, MessageReader
from tests.unit.wire.peer import framed


def compressed(data):
    """Compresses without gzip's timestamp, which would make the test IDs differ between runs."""
    return gzip.compress(data, mtime=0)


@given(
    st.lists(st.binary(max_size=50) | st.integers(50, 5_000).map(lambda size: b"m" * size), max_size=6),
    st.lists(st.integers(0, 400) | st.integers(0, 30_000), max_size=12),
)
def test_any_fragmentation(messages, cuts):
    data = b"".join(map(framed, messages))
    boundaries = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})
    reader = MessageReader(5_000, b"identity")
    received = []
    for begin, end in pairwise(boundaries):
        received += reader.feed(data[begin:end])
        assert reader.partial_bytes == end - sum(map(len, map(framed, received)))
    assert received == messages


def test_memory_of_tiny_fragments():
    """Two-byte fragments would take twenty times their size if each were stored separately."""
    reader, piece = MessageReader(1 << 20, b"identity"), b"xy"
    reader.feed(framed(b"x" * (1 << 20))[:5])
    tracemalloc.start()
    try:
        for _ in range(50_000):
            reader.feed(piece[:1] + piece[1:])
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert retained_bytes < 150_000


def test_too_long_message_is_refused_by_its_prefix():
    reader = MessageReader(100, b"identity")
    with pytest.raises(MessageFault, match=r"larger than max \(101 vs. 100\)") as fault:
        reader.feed(framed(b"x" * 101)[:5])
    assert fault.value.status == Status.RESOURCE_EXHAUSTED


def test_message_of_exactly_the_limit():
    reader = MessageReader(100, b"gzip")
    assert reader.feed(framed(b"x" * 100) + framed(compressed(b"y" * 100), 1)) == [b"x" * 100, b"y" * 100]


@pytest.mark.parametrize(
    ("encoding", "data", "status", "reason"),
    [
        (b"identity", b"x", Status.INTERNAL, "compressed flag set with identity"),
        (b"gzip", b"", Status.INTERNAL, "unexpected EOF"),
        (b"gzip", b"not gzip at all", Status.INTERNAL, "failed to decompress"),
        # The cut removes the 8-byte trailer and the last byte of the compressed data.
        (b"gzip", compressed(b"x" * 50)[:-9], Status.INTERNAL, "unexpected EOF"),
        (b"gzip", compressed(b"x" * 50)[:-8] + b"\0" * 8, Status.INTERNAL, "incorrect data check"),
        (b"gzip", compressed(b"x" * 101), Status.RESOURCE_EXHAUSTED, r"larger than max \(101 vs. 100\)"),
        (b"gzip", compressed(b"x" * 40_000), Status.RESOURCE_EXHAUSTED, r"larger than max \(101 vs. 100\)"),
    ],
)
def test_invalid_compressed_messages(encoding, data, status, reason):
    with pytest.raises(MessageFault, match=reason) as fault:
        MessageReader(100, encoding).feed(framed(data, 1))
    assert fault.value.status == status
