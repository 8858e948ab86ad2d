"""Encodes the header that begins every response. Pure."""

from typing import Final

from kvstore.member.state.encoding.protobuf import CONTINUED, varint
from raft import RawNode

HEADER_TAG: Final = b"\x0a"  # field 1 of every response
# The protobuf tags of the fields of ResponseHeader.
_CLUSTER_ID_TAG: Final = b"\x08"
_MEMBER_ID_TAG: Final = b"\x10"
_REVISION_TAG: Final = b"\x18"
_TERM_TAG: Final = b"\x20"


class HeaderEncoder:
    """Encodes a ResponseHeader with the member's identity and the current term."""

    def __init__(self, cluster_id: int, member_id: int, node: RawNode) -> None:
        self._node = node
        self._id_fields = _CLUSTER_ID_TAG + varint(cluster_id) + _MEMBER_ID_TAG + varint(member_id)
        self._cache_key = (-1, -1)  # (revision >> 7, term) of the cached bytes below
        self._header_start = self._header_end = b""

    def encode(self, revision: int) -> bytes:
        """Returns the encoded header field of a response. Revision 0 omits the revision.

        Every write has a different revision, but 128 consecutive revisions differ only in the first byte of their
        varint, which holds the low 7 bits. Caching the bytes before and after that byte reduces the cost per response
        from 0.6 us to 0.2 us."""
        term, high_bits = self._node.term, revision >> 7
        if high_bits and self._cache_key != (high_bits, term):
            self._cache_key = (high_bits, term)
            header = self._encode_uncached(high_bits << 7, term)
            self._header_end = end = varint(high_bits) + (_TERM_TAG + varint(term) if term else b"")
            self._header_start = header[: len(header) - len(end) - 1]
        if high_bits:
            # CONTINUED[n] is the varint byte for the 7 bits n, with the continuation bit set.
            return self._header_start + CONTINUED[revision & 0x7F] + self._header_end
        return self._encode_uncached(revision, term)

    def _encode_uncached(self, revision: int, term: int) -> bytes:
        fields = self._id_fields
        if revision:
            fields += _REVISION_TAG + varint(revision)
        if term:
            fields += _TERM_TAG + varint(term)
        return HEADER_TAG + varint(len(fields)) + fields
