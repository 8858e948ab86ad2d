"""Decodes HPACK header blocks (RFC 7541). Pure.

A gRPC client with a deadline sends a different grpc-timeout with every RPC, so none of its blocks can be cached. The
`hpack` package is not compiled, and its decoder took a fifth of the event loop's time for such clients. This module
uses only its static table and its Huffman code, and the tests compare the two decoders.
"""

from typing import Final

from hpack.exceptions import HPACKError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from kvstore.transport.wire.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, ConnectionFault

Field = tuple[bytes, bytes]
TABLE_BYTES_MAX: Final = 4096
"""The limit of the dynamic table in bytes. It is the protocol's default, which the server's settings do not change."""
_FIELD_OVERHEAD_BYTES: Final = 32  # section 4.1
_INTEGER_SHIFT_MAX: Final = 28  # five bytes after the prefix suffice for 32 bits
_STATIC: Final[list[Field]] = list(HeaderTable.STATIC_TABLE)


class HeaderDecoder:
    """Decodes the header blocks of one connection, in the order in which they were sent."""

    def __init__(self, list_bytes_max: int) -> None:
        """`list_bytes_max` limits the decoded size of a block, as SETTINGS_MAX_HEADER_LIST_SIZE defines it."""
        self.has_table_changed = False  # whether the last block changed the dynamic table
        self._list_bytes_max = list_bytes_max
        self._table: list[Field] = []  # the dynamic table, oldest entry first
        self._table_bytes = 0
        self._table_bytes_max = TABLE_BYTES_MAX
        self._offset = 0  # the offset in the block that is being decoded

    def decode(self, block: bytes) -> list[Field]:
        """Returns the names and values in a block. Raises ConnectionFault, after which the decoder is unusable."""
        fields: list[Field] = []
        list_bytes = self._offset = 0
        self.has_table_changed = False
        while self._offset < len(block):
            first = block[self._offset]
            if first & 0x80:  # an indexed field (section 6.1)
                field = self._entry(self._integer(block, 0x7F))
            elif first & 0x40:  # a literal that is added to the table (section 6.2.1)
                field = self._literal(block, 0x3F)
                self._table.append(field)
                self._table_bytes += _size(field)
                self._evict()
            elif first & 0x20:  # a table size update (section 6.3)
                self._table_bytes_max = self._integer(block, 0x1F)
                if fields or self._table_bytes_max > TABLE_BYTES_MAX:
                    raise _malformed("a table size update is too large, or follows a field")
                self._evict()
                continue
            else:  # a literal that is not added to the table (sections 6.2.2 and 6.2.3)
                field = self._literal(block, 0x0F)
            fields.append(field)
            list_bytes += _size(field)
            if list_bytes > self._list_bytes_max:
                raise ConnectionFault(
                    ENHANCE_YOUR_CALM, f"header list too large: more than {self._list_bytes_max} bytes"
                )
        return fields

    def _evict(self) -> None:
        """Removes the oldest entries until the table fits. Call it after each change to the table or its limit."""
        self.has_table_changed = True
        while self._table_bytes > self._table_bytes_max:
            self._table_bytes -= _size(self._table.pop(0))

    def _entry(self, index: int) -> Field:
        if not 0 < index <= len(_STATIC) + len(self._table):
            raise _malformed(f"the table has no index {index}")
        return _STATIC[index - 1] if index <= len(_STATIC) else self._table[len(_STATIC) - index]

    def _literal(self, block: bytes, mask: int) -> Field:
        index = self._integer(block, mask)
        name = self._entry(index)[0] if index else self._string(block)
        return name, self._string(block)

    def _string(self, block: bytes) -> bytes:
        """Reads a string. The top bit of its length says whether it is Huffman-coded (section 5.2)."""
        length_offset = self._offset
        size = self._integer(block, 0x7F)
        start = self._offset
        self._offset = start + size
        if self._offset > len(block):
            raise _malformed("it ends within a string")
        text = block[start : self._offset]
        try:
            return decode_huffman(text) if block[length_offset] & 0x80 else text
        except HPACKError as error:
            raise _malformed(str(error)) from None

    def _integer(self, block: bytes, mask: int) -> int:
        """Reads an integer whose prefix is the bits of `mask` (section 5.1)."""
        number = self._byte(block) & mask
        if number < mask:
            return number
        for shift in range(0, _INTEGER_SHIFT_MAX + 1, 7):
            byte = self._byte(block)
            number += (byte & 0x7F) << shift
            if byte < 0x80:
                return number
        raise _malformed("an integer is too long")

    def _byte(self, block: bytes) -> int:
        if self._offset >= len(block):
            raise _malformed("it ends within a field")
        self._offset += 1
        return block[self._offset - 1]


def _size(field: Field) -> int:
    return _FIELD_OVERHEAD_BYTES + len(field[0]) + len(field[1])


def _malformed(reason: str) -> ConnectionFault:
    return ConnectionFault(COMPRESSION_ERROR, f"header block cannot be decoded: {reason}")
