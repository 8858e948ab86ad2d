"""Encodes the header that begins every response. Pure."""

from __future__ import annotations

from typing import Final

from kvstore.member.state.encoding.protobuf import CONTINUED, varint
from raft import RawNode

HEADER_TAG: Final = b"\x0a"  # field 1 of every response


class HeaderEncoder:
    """Encodes a ResponseHeader with the member's identity and the current term."""

    def __init__(self, cluster_id: int, member_id: int, node: RawNode) -> None:
        self._node = node
        self._prefix = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id)
        self._cached = (-1, -1)  # (revision >> 7, term) of the cached bytes below
        self._header_start = self._header_end = b""

    def encode(self, revision: int) -> bytes:
        """Returns the encoded header field of a response. Revision 0 omits the revision.

        Every write has a different revision, but 128 consecutive revisions differ in only one byte. Caching the bytes
        before and after that byte reduces the cost per response from 0.6 us to 0.2 us."""
        term, high = self._node.term, revision >> 7
        if high and self._cached != (high, term):
            self._cached = (high, term)
            whole = self._whole_header(high << 7, term)
            self._header_end = end = varint(high) + (b"\x20" + varint(term) if term else b"")
            self._header_start = whole[: len(whole) - len(end) - 1]
        if high:
            return self._header_start + CONTINUED[revision & 0x7F] + self._header_end
        return self._whole_header(revision, term)

    def _whole_header(self, revision: int, term: int) -> bytes:
        inner = self._prefix
        if revision:
            inner += b"\x18" + varint(revision)
        if term:
            inner += b"\x20" + varint(term)
        return HEADER_TAG + varint(len(inner)) + inner
