"""Encodes and decodes the record of one version of a key, in the format that records.py describes. Pure."""

import re
from typing import Final

from kvstore.member.state.encoding.protobuf import CONTINUED, varint
from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    ANCHOR_EVERY,
    DEPTH_AND_FLAGS,
    DEPTH_AT,
    FLAGS_AT,
    KV_AT,
    NO_REVISION,
    POSITION_SIZE,
    REVISION,
)
from kvstore.member.state.storage.write_buffer import Latest
from kvstore.pb.mvccpb_pb2 import KeyValue

_DEPTH_MASK: Final = ANCHOR_EVERY - 1
_pack: Final = REVISION.pack
# Creates a named tuple without calling its Python constructor: 0.12 us instead of 0.23.
_new: Final = tuple.__new__
_FIRST_VERSION_LINKS: Final = NO_REVISION + NO_REVISION + DEPTH_AND_FLAGS[0][0]
# The tags of KeyValue's fields, in the order in which protobuf writes them.
_KEY: Final = b"\x0a"
_CREATE_REVISION: Final = b"\x10"
_MOD_REVISION: Final = b"\x18"
_VERSION: Final = b"\x20"
_VALUE: Final = b"\x2a"
_LEASE: Final = b"\x30"
_LEASE_AT_END: Final = re.compile(_LEASE + rb"[\x80-\xff]*[\x00-\x7f]\Z").search
_LEASE_BYTES_MAX: Final = 11  # the tag and a varint of up to ten bytes
_TAGS: Final = _KEY + _CREATE_REVISION + _MOD_REVISION  # the tags in Latest.head


class VersionEncoder:
    """Builds the record of a put from the previous version, without protobuf, because every put needs one."""

    def __init__(self) -> None:
        # 128 consecutive revisions differ only in the first byte of their varints, so the other bytes are cached.
        self._high_bits, self._high_bits_varint = -1, b""

    def next_version(
        self, main: int, sub: int, key: bytes, value: bytes, lease: int, before: Latest | None
    ) -> Latest:
        """Returns the version that a put creates at revision `main` and sub-revision `sub`. `before` is the key's
        previous version, if any."""
        if main >> 7 != self._high_bits:
            self._high_bits = main >> 7
            self._high_bits_varint = varint(self._high_bits)
        mod_varint = CONTINUED[main & 0x7F] + self._high_bits_varint if main > 0x7F else varint(main)
        if before is None:
            links = _FIRST_VERSION_LINKS
            is_new = True
        else:
            old_record, create_revision, version, _, head = before
            depth, old_position = old_record[DEPTH_AT], old_record[:POSITION_SIZE]
            anchor = old_record[ANCHOR_AT:DEPTH_AT] if depth else old_position
            links = old_position + anchor + DEPTH_AND_FLAGS[depth + 1 & _DEPTH_MASK][0]
            is_new = not version
        if is_new:
            create_revision, version = main, 1
            head = b"".join((_KEY, varint(len(key)), key, _CREATE_REVISION, mod_varint, _MOD_REVISION))
        else:
            version += 1
        # Copy the value only once, because it may be large.
        value_head = _VALUE + varint(len(value)) if value else b""
        lease_field = _LEASE + varint(lease) if lease else b""
        version_varint = varint(version)
        record = b"".join(
            (
                _pack(main, sub),
                links,
                head,
                mod_varint,
                _VERSION,
                version_varint,
                value_head,
                value,
                lease_field,
            )
        )
        return _new(Latest, (record, create_revision, version, lease, head))


def lease_of(record: bytes) -> int:
    """Returns the lease that a version is attached to, or 0. The record is parsed only if its last bytes could be a
    lease field, because parsing takes three times as long as that check."""
    if _LEASE_AT_END(record, len(record) - _LEASE_BYTES_MAX) is None:
        return 0
    return KeyValue.FromString(record[KV_AT:]).lease


def decoded(record: bytes) -> Latest:
    """Parses a stored record into a Latest."""
    if record[FLAGS_AT]:
        return Latest(record, 0, 0, 0, b"")
    kv = KeyValue.FromString(record[KV_AT:])
    create, key_size = kv.create_revision, len(kv.key)
    varint_bytes = (key_size.bit_length() + 6) // 7 + (create.bit_length() + 6) // 7
    return Latest(
        record, create, kv.version, kv.lease, record[KV_AT : KV_AT + len(_TAGS) + key_size + varint_bytes]
    )
