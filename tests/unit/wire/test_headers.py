"""kvstore/transport/wire/headers.py: decoding and caching of request headers, and encoding of replies."""

import re
from urllib.parse import unquote, unquote_to_bytes

import pytest
from hpack import Decoder, Encoder
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.rpc import Status
from kvstore.transport.wire.frames import COMPRESSION_ERROR, ConnectionFault
from kvstore.transport.wire.headers import HeadReader, literal, refusal, trailers
from kvstore.transport.wire.limits import Limits
from tests.support.depth import scaled
from tests.unit.wire.peer import CHAT, ECHO, Service

METHODS = Service().methods()
REQUEST = {":method": "POST", ":scheme": "http", ":path": ECHO, "content-type": "application/grpc"}


def plain(fields):
    """A header block that does not use the dynamic table."""
    return b"".join(literal(name, value) for name, value in fields.items())


def decoded(block):
    return {str(name): str(value) for name, value in Decoder().decode(block)}


def read(**changes):
    fields = REQUEST | {name.replace("_", "-"): value for name, value in changes.items()}
    return HeadReader(METHODS, Limits()).read(plain(fields))


@pytest.mark.parametrize("name", [ECHO, CHAT])
def test_method_of_a_request(name):
    head = HeadReader(METHODS, Limits()).read(plain(REQUEST | {":path": name}))
    assert head.method is not None and type(head.method) is type(METHODS[name])
    assert (head.refusal, head.timeout_s, head.encoding) == (None, None, b"identity")


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("1H", 3600.0),
        ("2M", 120.0),
        ("3S", 3.0),
        ("250m", 0.25),
        ("7u", 7e-6),
        ("1n", 1e-9),
        ("99999999H", 99_999_999 * 3600.0),  # the maximum is eight digits
    ],
)
def test_timeouts(text, seconds):
    head = read(grpc_timeout=text)
    assert head.timeout_s == pytest.approx(seconds)
    assert head.refusal is None


INVALID_TIMEOUTS = ["", "S", "1", "1s", "-1S", "1.5S", " 1S", "1S ", "1S\n", "123456789S", "\xd9\xa1S"]
INVALID_VERSION = {"grpc-status": "3", "grpc-message": "etcdserver: invalid client api version"}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({":method": "GET"}, {":status": "405"}),
        ({"content-type": "text/html"}, {":status": "415"}),
        ({"content-type": ""}, {":status": "415"}),
        ({"grpc-encoding": "br"}, {"grpc-status": "12", "grpc-accept-encoding": "identity,gzip"}),
        ({":path": "/no.Such/Thing"}, {"grpc-status": "12", "grpc-message": "unknown service no.Such"}),
        (
            {":path": "/test.Test/Thing"},
            {"grpc-status": "12", "grpc-message": "unknown method Thing for service test.Test"},
        ),
        ({":path": ""}, {"grpc-status": "12", "grpc-message": 'malformed method name: ""'}),
        ({":path": "test.Test/Echo"}, {"grpc-status": "12"}),
        ({":path": ECHO + "/"}, {"grpc-status": "12"}),
        ({":path": "/ü%\n"}, {"grpc-status": "12"}),
        *(({"grpc-timeout": text}, {"grpc-status": "13"}) for text in INVALID_TIMEOUTS),
        # A version that is not valid UTF-8 is rejected, as in etcd 3.6 and later.
        *(({"client-api-version": text}, INVALID_VERSION) for text in ("3.5\xff", "\xc3")),
    ],
)
def test_refusals(changes, expected):
    head = HeadReader(METHODS, Limits()).read(plain(REQUEST | changes))
    assert head.method is None and head.refusal is not None
    reply = decoded(head.refusal)
    assert reply.items() >= expected.items()
    assert next(iter(reply)) == ":status"  # pseudo-headers come first


def test_content_subtypes_gzip_and_valid_versions_are_accepted():
    assert read(content_type="application/grpc+proto").refusal is None
    assert read(grpc_encoding="gzip").encoding == b"gzip"
    # The second version is truncated for the metric's label, possibly within a character.
    for version in ("3.5.21", ("ü" * 40).encode().decode("latin-1")):
        assert read(client_api_version=version).refusal is None


def test_metadata():
    block = plain(REQUEST) + plain({"Note": "a"}) + plain({"note": "b"}) + plain({"raw-bin": "AAE="})
    head = HeadReader(METHODS, Limits()).read(block)
    assert head.metadata == {"content-type": "application/grpc", "note": "a", "raw-bin": "AAE="}
    assert head.metadata is head.metadata  # built once


def test_metadata_that_is_not_utf_8():
    head = HeadReader(METHODS, Limits()).read(plain(REQUEST) + b"\x00\x01\xff\x02\xc3\x28")
    assert head.metadata["ÿ"] == "\N{REPLACEMENT CHARACTER}("


# The header cache


def test_cache_is_limited():
    reader = HeadReader(METHODS, Limits(head_cache_entries=2))
    blocks = [plain(REQUEST | {"note": str(at)}) for at in range(3)]
    first = [reader.read(block) for block in blocks]
    assert [reader.read(block) is head for block, head in zip(blocks, first)] == [True, True, False]
    reader, large = HeadReader(METHODS, Limits()), plain(REQUEST | {"note": "x" * 12_000})
    assert reader.read(large) is not reader.read(large), "large blocks are not cached: 1,000 would take 12 MB"


# HPACK bytes: references to the two newest entries of the dynamic table, and updates of the table's size.
INDEXED_62, INDEXED_63 = b"\xbe", b"\xbf"
TABLE_OF_0, TABLE_OF_100, TABLE_OF_4096 = b"\x20", b"\x3f\x45", b"\x3f\xe1\x1f"


def insert(name, value):
    """Literal with incremental indexing (RFC 7541 6.2.1): the field goes to the front of the table."""
    return b"\x40" + literal(name, value)[1:]


FIRST, SECOND = insert("note", "first" + "x" * 100), insert("note", "second")


@pytest.mark.parametrize(
    ("before", "index", "change", "after"),
    [
        # The same byte, 62, always refers to the newest entry.
        (FIRST, INDEXED_62, SECOND, "second"),
        # Same number of entries, different content.
        (FIRST, INDEXED_62, TABLE_OF_0 + TABLE_OF_4096 + SECOND, "second"),
        (FIRST, INDEXED_62, insert("filler", "x" * 4000) + SECOND, "second"),  # the filler evicts FIRST
        (FIRST, INDEXED_62, TABLE_OF_0 + TABLE_OF_4096, None),
        # The newest entry and the table's size stay the same. Only the number of entries shows the change.
        (FIRST + SECOND, INDEXED_63, TABLE_OF_100 + TABLE_OF_4096, None),
    ],
)
def test_cached_index_is_invalid_after_a_change_of_the_table(before, index, change, after):
    """`after` is the value at the index after the change, or None if the index has become invalid."""
    reader = HeadReader(METHODS, Limits())
    reader.read(before)
    request = plain(REQUEST) + index
    for _ in range(2):
        assert reader.read(request).metadata["note"].startswith("first")
    reader.read(change)
    if after:
        assert reader.read(request).metadata["note"] == after
    else:
        with pytest.raises(ConnectionFault) as fault:
            reader.read(request)
        assert fault.value.code == COMPRESSION_ERROR


def test_block_that_changes_the_size_of_the_table_is_not_cached():
    reader = HeadReader(METHODS, Limits())
    for block in (TABLE_OF_100, TABLE_OF_4096, TABLE_OF_100):
        reader.read(block)
    reader.read(insert("note", "x" * 100))  # too large for the table, which stays empty
    with pytest.raises(ConnectionFault):
        reader.read(plain(REQUEST) + INDEXED_62)


@given(st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from(["", "1", "22", "x" * 900])), max_size=40))
def test_cache_does_not_change_results(notes):
    encoder, reader, reference_decoder = Encoder(), HeadReader(METHODS, Limits()), Decoder()
    for name, value in notes:
        block = encoder.encode([*REQUEST.items(), (name, value)])
        expected = [(bytes(field), bytes(text)) for field, text in reference_decoder.decode(block, raw=True)]
        assert reader.read(block).fields == expected


@pytest.mark.parametrize(
    "block", [b"\x80", b"\xff\xff\xff", b"\x00\x7f", b"\x3f\xe2\x1f", b"\x00\x81\xff\x01a"]
)
def test_malformed_header_blocks(block):
    """Index 0, an endless integer, a truncated string, a table above 4,096 bytes, and bad Huffman padding."""
    with pytest.raises(ConnectionFault) as fault:
        HeadReader(METHODS, Limits()).read(block)
    assert fault.value.code == COMPRESSION_ERROR


# Replies


@pytest.mark.parametrize("size", [0, 1, 126, 127, 128, 254, 255, 16_510, 16_511, 60_000])
def test_literals_of_every_length(size):
    decoder = Decoder()
    name, value = "n" * size, "v" * (60_000 - size)
    (field,) = decoder.decode(literal(name, value), raw=True)
    assert (field[0], field[1]) == (name.encode(), value.encode())
    assert len(decoder.header_table.dynamic_entries) == 0


@settings(max_examples=scaled(50))
@given(st.text(max_size=200))
def test_percent_encoding_round_trip(text):
    reply = decoded(trailers(Status.ABORTED, text))
    assert reply["grpc-status"] == "10"
    assert unquote(reply.get("grpc-message", "")) == text
    assert all(" " <= character <= "~" for character in reply.get("grpc-message", ""))


@settings(max_examples=scaled(30))
@given(st.text(max_size=40), st.integers(50, 400))
def test_truncated_message_ends_with_a_whole_escape(text, times):
    text *= times
    message = decoded(refusal(Status.ABORTED, text)).get("grpc-message", "")
    assert len(message) <= 4096
    assert re.fullmatch("(%[0-9A-F]{2}|[^%])*", message)
    assert text.encode().startswith(unquote_to_bytes(message))
