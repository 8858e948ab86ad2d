"""Protobuf by hand, where its Python objects would take longer than the rest of a call: the usual requests are decoded
here, and replies and events are assembled from stored bytes.

A function for requests returns None, or raises NotPlain, for all that is unusual, malformed or oddly encoded. Protobuf
decides then. The member that receives a request decodes it, and so does each that applies it.
"""

from __future__ import annotations

from typing import Final

_SMALL_END: Final = 0x1000
_SMALL: Final[list[bytes | None]] = [None] * _SMALL_END
"""The varints of small numbers, from their first use on."""
# Fields 1 to 3 of PutRequest. A RangeRequest begins with its key, too.
_KEY, _VALUE, _LEASE = 0x0A, 0x12, 0x18
_SERIALIZABLE: Final = b"\x38\x01"  # of a RangeRequest
PLAIN_BYTES_MAX: Final = 0x3FFF
"""Of a request. A length then has at most two bytes, because one that goes on is larger than any request."""
COMPARE: Final = 0x0A
SUCCESS: Final = 0x12
FAILURE: Final = 0x1A
"""The parts of a request, in this order: the tags of TxnRequest's fields."""
GET: Final = 0x0A
PUT: Final = 0x12
DELETE: Final = 0x1A
"""Kinds of operations: the tags of RequestOp's fields 1 to 3."""
_RESULT, _TARGET, _COMPARED = 0x08, 0x10, 0x1A  # Compare's fields 1 to 3
_WANTED: Final = b"\x20\x28\x30\x3a\x40"  # its fields 4 to 8, by target
_TARGET_VALUE: Final = 3  # the target that is no number


def varint(value: int) -> bytes:
    """Negative numbers take ten bytes, as int64 does."""
    if 0 <= value < _SMALL_END:
        known = _SMALL[value]
        if known is None:
            known = _SMALL[value] = _encoded(value)
        return known
    if 1 << 14 <= value < 1 << 21:  # three bytes, as most revisions
        return bytes((value & 0x7F | 0x80, value >> 7 & 0x7F | 0x80, value >> 14))
    return _encoded(value if value >= 0 else value + (1 << 64))


def _encoded(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def last_varint(encoded: bytes, at: int) -> int:
    """The number whose varint begins here and ends where `encoded` ends. -1 if it is malformed or negative."""
    number = shift = 0
    for byte in encoded[at : at + 9]:
        number |= (byte & 0x7F) << shift
        shift += 7
        at += 1
        if byte < 0x80:
            return number if at == len(encoded) else -1
    return -1


def field(tag: bytes, content: bytes) -> bytes:
    """A length-delimited field."""
    return b"".join((tag, varint(len(content)), content))


class _PairHeads(dict[int, bytes]):
    def __missing__(self, size: int) -> bytes:
        made = b"\x12" + varint(size)
        if size < _SMALL_END:
            self[size] = made
        return made


PAIR_HEADS: Final[dict[int, bytes]] = _PairHeads()
"""Size of an encoded KeyValue -> what is before it as field `kvs` of a RangeResponse."""


def plain_put(payload: bytes) -> tuple[bytes, bytes, int] | None:
    """(key, value, lease) of an encoded PutRequest with a key of 1 to 127 bytes, a value of 1 byte to 2 MiB, and no
    other field but a lease. Without one, the lease is 0. Takes half the time of protobuf, and a tenth if nobody has
    used that for a while: its code is not in the processor's caches then."""
    try:
        at = payload[1] + 2
        length, start = payload[at + 1], at + 2
        if length > 0x7F:
            length += (payload[start] << 7) - 0x80
            start += 1
            if length > 0x3FFF:
                length += (payload[start] << 14) - 0x4000  # 2 MiB or more if a fourth byte follows
                start += 1
        if payload[0] != _KEY or payload[at] != _VALUE or not 2 < at < 0x82 or length > 0x1F_FFFF:
            return None
        end = start + length
        if end == len(payload):
            return payload[2:at], payload[start:], 0
        if payload[end] != _LEASE:
            return None
    except IndexError:
        return None
    lease = last_varint(payload, end + 1)
    return None if lease < 0 else (payload[2:at], payload[start:end], lease)


def plain_get(payload: bytes) -> tuple[bytes, bool] | None:
    """(key, whether it is serializable) of an encoded RangeRequest with a key of 1 to 127 bytes and nothing else."""
    size = len(payload)
    if size < 3 or payload[0] != _KEY:
        return None
    end = payload[1] + 2
    if not 2 < end < 0x82 or (size != end and payload[end:] != _SERIALIZABLE):
        return None
    return payload[2:end], size != end


class NotPlain(Exception):
    """The request is left to protobuf."""


def plain_compare(payload: bytes, at: int) -> tuple[bytes, int, int, int | bytes, int]:
    """Of a TxnRequest: (key, target, result, wanted, end) of the compare that begins here. `wanted` is bytes if the
    target is the value. Raises NotPlain."""
    try:
        length = payload[at + 1]
        at += 2
        if length > 0x7F:
            length += (payload[at] << 7) - 0x80
            at += 1
        end = at + length
        result = target = 0
        if payload[at] == _RESULT:
            result = payload[at + 1]
            at += 2
        if payload[at] == _TARGET:
            target = payload[at + 1]
            at += 2
        start = at + 2
        stop = start + payload[at + 1]
        if (
            payload[at] != _COMPARED
            or payload[stop] != _WANTED[target]
            or result > 3
            or not start < stop < start + 0x80
        ):
            raise NotPlain
        key = payload[start:stop]
        if target == _TARGET_VALUE:
            length, start = payload[stop + 1], stop + 2
            if length > 0x7F:
                length += (payload[start] << 7) - 0x80
                start += 1
            if start + length != end:
                raise NotPlain
            return key, target, result, payload[start:end], end
        wanted = payload[stop + 1]
    except IndexError:
        raise NotPlain from None
    if wanted > 0x7F or stop + 2 != end:
        wanted = last_varint(payload[:end], stop + 1)
        if wanted < 0:
            raise NotPlain
    return key, target, result, wanted, end


def plain_operation(payload: bytes, at: int) -> tuple[int, bytes, bytes, int, int]:
    """Of a TxnRequest: (kind, key, value, lease, end) of the operation that begins here. A get or a delete has no
    value and no lease. Raises NotPlain."""
    try:
        length = payload[at + 1]
        at += 2
        if length > 0x7F:
            length += (payload[at] << 7) - 0x80
            at += 1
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
    found = plain_get(payload[at:end])  # a DeleteRangeRequest begins with its key, too, and has no field 7
    if found is None or kind not in (GET, DELETE):
        raise NotPlain
    return kind, found[0], b"", 0, end


def end_of_branch(payload: bytes, at: int, branch: int) -> int:
    """Where the operations end that begin here, if there are any of this branch. Raises NotPlain."""
    size = len(payload)
    try:
        while at < size and payload[at] == branch:
            length = payload[at + 1]
            at += 2 + length if length < 0x80 else 3 + length - 0x80 + (payload[at + 2] << 7)
    except IndexError:
        raise NotPlain from None
    return at
