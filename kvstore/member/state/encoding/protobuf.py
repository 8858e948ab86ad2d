"""Handwritten protobuf encoding and decoding, for cases where creating protobuf's Python objects would dominate the
cost of a request. Common requests are decoded here, and responses and events are assembled from stored bytes.

The decoders return None, or raise NotPlain, for any request that is unusual, malformed or not canonically encoded. The
caller then falls back to the protobuf library. A request is decoded by the member that receives it, and again by each
member that applies it.

A "plain" request is one that these decoders support. The decoders read length prefixes inline, to save a call: if the
first byte is above 0x7F, they add the second byte shifted by 7 bits and subtract the continuation bit (0x80).
"""

from typing import Final

_CACHED_VARINT_COUNT: Final = 0x1000
_CACHED_VARINTS: Final[list[bytes | None]] = [None] * _CACHED_VARINT_COUNT
"""A cache of the varints of small numbers, filled on first use."""
CONTINUED: Final = [bytes((low | 0x80,)) for low in range(0x80)]
"""Maps the low 7 bits of a varint to a byte with the continuation bit set."""
# Fields 1 to 3 of PutRequest. A RangeRequest begins with its key, too.
_KEY: Final = 0x0A
_VALUE: Final = 0x12
_LEASE: Final = 0x18
_SERIALIZABLE: Final = b"\x38\x01"  # RangeRequest.serializable = true
PLAIN_BYTES_MAX: Final = 512 << 10
"""The size in bytes of the largest transaction that the fast path decodes, which it does in a single step."""
_PART_BYTES_MAX: Final = 0x3FFF
"""The size in bytes of the largest comparison or operation on the fast path, which reads only two bytes of a length
prefix. For a prefix of three or more bytes, the fast path computes a size above this limit, and so rejects it."""
COMPARE: Final = 0x0A
SUCCESS: Final = 0x12
FAILURE: Final = 0x1A
"""COMPARE, SUCCESS and FAILURE are the tags of TxnRequest's fields, which are encoded in this order."""
GET: Final = 0x0A
PUT: Final = 0x12
DELETE: Final = 0x1A
"""GET, PUT and DELETE are the tags of RequestOp's fields 1 to 3, and identify the kind of an operation."""
_RESULT, _TARGET, _COMPARE_KEY = 0x08, 0x10, 0x1A  # Compare's fields 1 to 3
_OPERAND_TAGS: Final = b"\x20\x28\x30\x3a\x40"  # the tags of Compare's fields 4 to 8, by target
_RESULT_MAX: Final = 3  # Compare.NOT_EQUAL
_TARGET_VALUE: Final = 3  # the only target that is not a number


def varint(value: int) -> bytes:
    """Encodes a varint. Negative numbers take ten bytes, as in protobuf's int64."""
    if 0 <= value < _CACHED_VARINT_COUNT:
        cached = _CACHED_VARINTS[value]
        if cached is None:
            cached = _CACHED_VARINTS[value] = _encoded(value)
        return cached
    if 0 < value < _CACHED_VARINT_COUNT << 14:  # most revisions, versions and lengths
        return CONTINUED[value & 0x7F] + varint(value >> 7)
    return _encoded(value if value >= 0 else value + (1 << 64))


def _encoded(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def last_varint(encoded: bytes, at: int) -> int:
    """Decodes the varint that starts at `at` and ends where `encoded` ends. Returns -1 if it is malformed or
    negative."""
    number = shift = 0
    for byte in encoded[at : at + 9]:
        number |= (byte & 0x7F) << shift
        shift += 7
        at += 1
        if byte < 0x80:
            return number if at == len(encoded) else -1
    return -1


def field(tag: bytes, content: bytes) -> bytes:
    """Encodes a length-delimited field."""
    return b"".join((tag, varint(len(content)), content))


class _KeyValuePrefixes(dict[int, bytes]):
    """Computes the protobuf tag and length for a KeyValue of a given size, and caches them for small sizes."""

    def __missing__(self, size: int) -> bytes:
        prefix = b"\x12" + varint(size)
        if size < _CACHED_VARINT_COUNT:
            self[size] = prefix
        return prefix


KEY_VALUE_PREFIXES: Final[dict[int, bytes]] = _KeyValuePrefixes()
"""Maps the size of an encoded KeyValue to the tag and length that precede it in RangeResponse.kvs."""


def plain_put(payload: bytes) -> tuple[bytes, bytes, int] | None:
    """Decodes (key, value, lease) from a PutRequest that has a key of 1 to 127 bytes, a value of 1 byte to 2 MiB, and
    no other field except an optional lease, which defaults to 0. Takes half as long as protobuf, or a tenth as long
    when protobuf's code is not in the CPU caches."""
    try:
        # The layout is _KEY, length, key, _VALUE, length, value, and optionally _LEASE, lease.
        key_end = payload[1] + 2
        length, start = payload[key_end + 1], key_end + 2
        if length > 0x7F:
            length += (payload[start] << 7) - 0x80
            start += 1
            if length > 0x3FFF:
                length += (payload[start] << 14) - 0x4000  # 2 MiB or more if a fourth byte follows
                start += 1
        if payload[0] != _KEY or payload[key_end] != _VALUE or not 2 < key_end < 0x82 or length > 0x1F_FFFF:
            return None
        end = start + length
        if end == len(payload):
            return payload[2:key_end], payload[start:], 0
        if payload[end] != _LEASE:
            return None
    except IndexError:
        return None
    lease = last_varint(payload, end + 1)
    return None if lease < 0 else (payload[2:key_end], payload[start:end], lease)


def plain_get(payload: bytes) -> tuple[bytes, bool] | None:
    """Decodes (key, serializable) from a RangeRequest that has a key of 1 to 127 bytes and no other options."""
    size = len(payload)
    if size < 3 or payload[0] != _KEY:
        return None
    key_end = payload[1] + 2
    if not 2 < key_end < 0x82 or (size != key_end and payload[key_end:] != _SERIALIZABLE):
        return None
    return payload[2:key_end], size != key_end


class NotPlain(Exception):
    """The fast path cannot handle the request, which must be decoded with protobuf."""


def plain_compare(payload: bytes, at: int) -> tuple[bytes, int, int, int | bytes, int]:
    """Decodes the comparison that starts at offset `at` of a TxnRequest. Returns (key, target, result, operand, end
    offset). The operand is bytes if the target is the value. Raises NotPlain."""
    try:
        length = payload[at + 1]
        at += 2
        if length > 0x7F:
            length += (payload[at] << 7) - 0x80
            at += 1
        if length > _PART_BYTES_MAX:
            raise NotPlain
        end = at + length
        result = target = 0
        if payload[at] == _RESULT:
            result = payload[at + 1]
            at += 2
        if payload[at] == _TARGET:
            target = payload[at + 1]
            at += 2
        start = at + 2
        key_end = start + payload[at + 1]
        if (
            payload[at] != _COMPARE_KEY
            or payload[key_end] != _OPERAND_TAGS[target]
            or result > _RESULT_MAX
            or not start < key_end < start + 0x80
        ):
            raise NotPlain
        key = payload[start:key_end]
        if target == _TARGET_VALUE:
            length, start = payload[key_end + 1], key_end + 2
            if length > 0x7F:
                length += (payload[start] << 7) - 0x80
                start += 1
            if start + length != end:
                raise NotPlain
            return key, target, result, payload[start:end], end
        operand = payload[key_end + 1]
    except IndexError:
        raise NotPlain from None
    if operand > 0x7F or key_end + 2 != end:
        operand = last_varint(payload[key_end + 1 : end], 0)
        if operand < 0:
            raise NotPlain
    return key, target, result, operand, end


def plain_operation(payload: bytes, at: int) -> tuple[int, bytes, bytes, int, int]:
    """Decodes the operation that starts at offset `at` of a TxnRequest. Returns (kind, key, value, lease, end offset).
    A get or a delete has an empty value and lease 0. Raises NotPlain."""
    try:
        length = payload[at + 1]
        at += 2
        if length > 0x7F:
            length += (payload[at] << 7) - 0x80
            at += 1
        if length > _PART_BYTES_MAX:
            raise NotPlain
        end = at + length
        kind, length = payload[at], payload[at + 1]
        at += 2
        if length > 0x7F:
            length += (payload[at] << 7) - 0x80
            at += 1
    except IndexError:
        raise NotPlain from None
    if at + length != end:
        raise NotPlain
    if kind == PUT:
        put = plain_put(payload[at:end])
        if put is None:
            raise NotPlain
        key, value, lease = put
        return kind, key, value, lease, end
    get = plain_get(payload[at:end])  # also decodes a DeleteRangeRequest that has only a key
    if get is None or kind not in (GET, DELETE):
        raise NotPlain
    return kind, get[0], b"", 0, end


def end_of_branch(payload: bytes, at: int, branch: int) -> int:
    """Skips the operations of `branch` that start at offset `at`, if any, and returns the next offset. Raises
    NotPlain."""
    size = len(payload)
    try:
        while at < size and payload[at] == branch:
            length = payload[at + 1]
            at += 2
            if length > 0x7F:
                length += (payload[at] << 7) - 0x80
                at += 1
            if length > _PART_BYTES_MAX:
                raise NotPlain
            at += length
    except IndexError:
        raise NotPlain from None
    return at
