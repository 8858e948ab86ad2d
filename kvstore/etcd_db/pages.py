"""bbolt's file format: pages, their elements and the file header. This module performs no I/O.

    file    := meta | meta | page *                                        (little-endian; pages of one size)
    page    := header | content                      large content continues in the next `overflow` pages
    header  := page id u64 | kind u16 | count u16 | overflow u32
    leaf    := (flags u32 | position u32 | key length u32 | value length u32) * count | (key | value) * count
    branch  := (position u32 | key length u32 | page id u64) * count | key * count
    bucket  := root page id u64 | sequence u64 | page if the id is 0     the value of a leaf element that is a bucket
    meta    := header | magic u32 | version u32 | page size u32 | flags u32 | root bucket | freelist's page id u64
               | page count u64 | transaction u64 | FNV-1a u64 of the 56 bytes before

A position is relative to the start of its own element. Of the two meta pages, the valid one with the higher
transaction number is current. If all bits of the freelist's page id are set, the file has no freelist, and
pages that no bucket uses are free.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from operator import add, sub

Buffer = bytes | memoryview

PAGE_BYTES = 4096
BRANCH, LEAF, META, FREELIST = 0x01, 0x02, 0x04, 0x10
IS_BUCKET = 0x01
MAGIC, VERSION = 0xED0CDAED, 2
NO_FREELIST = 0xFFFF_FFFF_FFFF_FFFF
LONG_FREELIST = 0xFFFF  # in a header's count field, means that the real count is stored before the page ids
MAX_KEY_BYTES = 32768
MAX_INLINE_BYTES = PAGE_BYTES // 4  # the largest bucket that is stored in its parent's leaf

HEADER = struct.Struct("<QHHI")
ELEMENT_BYTES = 16
LEAF_ELEMENT = struct.Struct("<IIII")
BRANCH_ELEMENT = struct.Struct("<IIQ")
BUCKET = struct.Struct("<QQ")
_META = struct.Struct("<IIIIQQQQQ")
META_BYTES = HEADER.size + _META.size + 8


class BadDatabase(ValueError):
    """The file is not a bbolt database, or is corrupt. The message gives the location."""


@dataclass(frozen=True)
class Meta:
    page_bytes: int
    root: int  # page id of the root bucket
    freelist: int  # page id, or NO_FREELIST
    page_count: int
    transaction: int


def fnv1a(data: bytes) -> int:
    """Returns the 64-bit FNV-1a hash (http://www.isthe.com/chongo/tech/comp/fnv)."""
    digest = 0xCBF29CE484222325
    for byte in data:
        digest = (digest ^ byte) * 0x100000001B3 & 0xFFFF_FFFF_FFFF_FFFF
    return digest


def encode_meta(meta: Meta, page_id: int) -> bytes:
    body = _META.pack(
        MAGIC,
        VERSION,
        meta.page_bytes,
        0,
        meta.root,
        0,
        meta.freelist,
        meta.page_count,
        meta.transaction,
    )
    page = HEADER.pack(page_id, META, 0, 0) + body + fnv1a(body).to_bytes(8, "little")
    return page.ljust(meta.page_bytes, b"\0")


def decode_meta(data: bytes) -> Meta | None:
    """Decodes the beginning of a meta page. Returns None if it is not a meta page or its checksum is wrong."""
    if len(data) < META_BYTES:
        return None
    _, kind, _, _ = HEADER.unpack_from(data)
    body = data[HEADER.size : HEADER.size + _META.size]
    magic, version, page_bytes, _, root, _, freelist, page_count, transaction = _META.unpack(body)
    if not kind & META or (magic, version) != (MAGIC, VERSION):
        return None
    if int.from_bytes(data[META_BYTES - 8 : META_BYTES], "little") != fnv1a(body):
        return None
    if page_bytes & (page_bytes - 1) or not 512 <= page_bytes <= 1 << 16:
        return None
    return Meta(page_bytes, root, freelist, page_count, transaction)


def encode_leaf(page_id: int, flags: Sequence[int], keys: Sequence[bytes], values: Sequence[Buffer]) -> bytes:
    """Encodes a leaf page without padding. `flags` holds IS_BUCKET or 0 for each element."""
    parts, _ = leaf_parts(page_id, flags, keys, values)
    return b"".join(parts)


def leaf_parts(
    page_id: int, flags: Sequence[int], keys: Sequence[bytes], values: Sequence[Buffer], pages: int = 0
) -> tuple[list[Buffer], int]:
    """Returns the buffers that make up a leaf page, and its size, without copying the values. `pages` is the number of
    pages that the leaf spans; the default is as few as possible."""
    count = len(keys)
    key_sizes, value_sizes = list(map(len, keys)), list(map(len, values))
    if len(set(value_sizes)) == 1 and len(set(key_sizes)) == 1 and not any(flags):
        elements = _equal_elements(count, key_sizes[0], value_sizes[0])
    else:
        elements = _elements(flags, key_sizes, value_sizes)
    size = HEADER.size + len(elements) + sum(key_sizes) + sum(value_sizes)
    parts: list[Buffer] = [b""] * (2 + 2 * count)
    parts[0] = HEADER.pack(page_id, LEAF, count, (pages or page_span(size)) - 1)
    parts[1] = elements
    parts[2::2] = keys
    parts[3::2] = values
    return parts, size


def _elements(flags: Sequence[int], key_sizes: Sequence[int], value_sizes: Sequence[int]) -> bytes:
    """Encodes the elements of a leaf, four numbers each: flags, position, key length and value length."""
    count = len(key_sizes)
    # Slices and map() avoid a Python loop, because a snapshot has millions of elements.
    starts = accumulate(map(add, key_sizes, value_sizes), initial=ELEMENT_BYTES * count)
    numbers = [0] * (4 * count)
    numbers[0::4] = flags
    numbers[1::4] = map(sub, starts, range(0, ELEMENT_BYTES * count, ELEMENT_BYTES))
    numbers[2::4] = key_sizes
    numbers[3::4] = value_sizes
    return struct.pack(f"<{len(numbers)}I", *numbers)


@lru_cache(maxsize=64)
def _equal_elements(count: int, key_bytes: int, value_bytes: int) -> bytes:
    """Returns the elements for items of equal size. The result is cached, because large stores have many
    leaves whose items all have the same size."""
    return _elements([0] * count, [key_bytes] * count, [value_bytes] * count)


def encode_branch(page_id: int, keys: list[bytes], children: list[int]) -> bytes:
    position = ELEMENT_BYTES * len(keys)
    elements: list[bytes] = []
    for key, child in zip(keys, children):
        elements.append(BRANCH_ELEMENT.pack(position, len(key), child))
        position += len(key) - ELEMENT_BYTES
    content = b"".join(elements + keys)
    return _header(page_id, BRANCH, len(keys), len(content)) + content


def encode_freelist(page_id: int) -> bytes:
    """Encodes an empty freelist, which means that all pages are in use."""
    return HEADER.pack(page_id, FREELIST, 0, 0)


def page_span(size: int) -> int:
    """Returns the number of pages that `size` bytes need."""
    return -(-size // PAGE_BYTES)


def _header(page_id: int, kind: int, count: int, content_bytes: int) -> bytes:
    return HEADER.pack(page_id, kind, count, page_span(HEADER.size + content_bytes) - 1)
