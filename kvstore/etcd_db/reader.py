"""Reads a bbolt database in key order, through a memory map, so that large files need little memory.

A corrupt file raises BadDatabase. Every page id, position and length is checked before it is used. Keys must be in
ascending order, which also detects cycles of pages. begin_verify() and end_verify() find pages that are used twice.
"""

import mmap
import os
import stat
import struct
from collections.abc import Iterable, Iterator
from types import TracebackType
from typing import Self

from kvstore.etcd_db.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    FREELIST,
    HEADER,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    LONG_FREELIST,
    META_BYTES,
    NO_FREELIST,
    BadDatabase,
    Meta,
    decode_meta,
)

MAX_DEPTH = 64  # limits both the depth of a tree and the nesting of buckets
_RELEASE_EVERY_BYTES = 64 << 20
_PAGE_SIZES = [512 << shift for shift in range(8)]
_GZIP_MAGIC = b"\x1f\x8b"

Leaf = tuple[int, int, int]
"""The start and end of a leaf in the file, and the number of its elements."""


class Database:
    """An open bbolt database. `size` is the size of the database in bytes; the file may be longer."""

    def __init__(self, path: str) -> None:
        self._file = open(path, "rb")  # noqa: SIM115  closed by close()
        try:
            file_stat = os.fstat(self._file.fileno())
            if stat.S_ISFIFO(file_stat.st_mode):
                raise BadDatabase(f"{path} is a pipe: write its content to a file first")
            length = file_stat.st_size
            if not length:
                raise BadDatabase(f"{path} is empty")
            self._map = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
        except BaseException:
            self._file.close()
            raise
        try:
            self.meta = self._find_meta(path)
            self.size = self.meta.page_count * self.meta.page_bytes
            if self.size > length:
                raise BadDatabase(f"{path} is truncated: {length} bytes of {self.size}")
        except BaseException:
            self.close()
            raise
        self._touched_bytes = 0
        # Between begin_verify() and end_verify(): 1 for each page in use.
        self.used_pages: bytearray | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._map.close()
        self._file.close()

    @property
    def root(self) -> Bucket:
        return Bucket(self, self.meta.root, (0, 0), 0)

    def bucket(self, name: bytes) -> Bucket | None:
        """Returns a top-level bucket, or None if it does not exist."""
        for key, element in self.root:
            if key == name and isinstance(element, Bucket):
                return element
        return None

    def values(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the items of a top-level bucket, if it exists. Raises BadDatabase if it contains a nested bucket."""
        for key, value in self.bucket(name) or ():
            if not isinstance(value, bytes):
                raise BadDatabase(f"unexpected bucket within {name!r}")
            yield key, value

    def page(self, page_id: int) -> tuple[int, int, int, int]:
        """Returns (kind, number of elements, start, end) of a page. Start and end are offsets in `bytes_`."""
        page_bytes, count = self.meta.page_bytes, self.meta.page_count
        if not 2 <= page_id < count:
            raise BadDatabase(f"page {page_id} is out of range: the file has {count} pages")
        start = page_id * page_bytes
        stored_id, kind, elements, overflow = HEADER.unpack_from(self._map, start)
        end = page_id + 1 + overflow
        if stored_id != page_id or end > count:
            raise BadDatabase(
                f"page {page_id} has an invalid header: it has ID {stored_id} and ends at {end} of {count}"
            )
        if self.used_pages is not None:
            self._mark_used(page_id, end)
        self._touched_bytes += (1 + overflow) * page_bytes
        if self._touched_bytes >= _RELEASE_EVERY_BYTES:
            self._touched_bytes = 0
            self._map.madvise(mmap.MADV_DONTNEED)  # frees memory; the data stays in the page cache
        return kind, elements, start, end * page_bytes

    @property
    def bytes_(self) -> mmap.mmap:
        return self._map

    def fileno(self) -> int:
        return self._file.fileno()

    def begin_verify(self) -> None:
        """Starts to record the pages that are read. From then on, reading a page twice raises BadDatabase."""
        self.used_pages = bytearray(self.meta.page_count)
        self.used_pages[:2] = b"\1\1"  # the two meta pages

    def end_verify(self) -> None:
        """Call this after all buckets were read once. Raises BadDatabase unless the freelist holds every page
        that was not read, and no other page. A database without a freelist passes."""
        used_pages, self.used_pages = self.used_pages, None
        assert used_pages is not None, "end_verify() without begin_verify()"
        if self.meta.freelist == NO_FREELIST:
            return
        kind, count, start, end = self.page(self.meta.freelist)
        for page_id in range(start // self.meta.page_bytes, end // self.meta.page_bytes):
            _mark(used_pages, page_id, "the freelist's own")
        offset = start + HEADER.size
        if count == LONG_FREELIST:
            (count,) = struct.unpack_from("<Q", self._map, offset)
            offset += 8
        if kind != FREELIST or offset + 8 * count > end:
            raise BadDatabase(f"page {self.meta.freelist} is not a freelist")
        for page_id in struct.unpack_from(f"<{count}Q", self._map, offset):
            _mark(used_pages, page_id, "in the freelist")
        leaked_page = used_pages.find(0)
        if leaked_page >= 0:
            raise BadDatabase(f"page {leaked_page} is neither used nor free")

    def _mark_used(self, first: int, end: int) -> None:
        assert self.used_pages is not None
        for page_id in range(first, end):
            _mark(self.used_pages, page_id, "used")

    def _find_meta(self, path: str) -> Meta:
        """Returns the valid meta with the highest transaction number. The second meta follows the first page. If the
        first meta is corrupt, the page size is unknown, so all sizes are tried."""
        candidates = [decode_meta(self._map[:META_BYTES])]
        sizes = [candidates[0].page_bytes] if candidates[0] is not None else _PAGE_SIZES
        candidates += [decode_meta(self._map[size : size + META_BYTES]) for size in sizes]
        valid_metas = [meta for meta in candidates if meta is not None]
        if self._map[:2] == _GZIP_MAGIC:
            raise BadDatabase(f"{path} is compressed: unpack it first (gunzip)")
        if not valid_metas:
            raise BadDatabase(f"{path} is not a bbolt database")
        return max(valid_metas, key=lambda meta: meta.transaction)


class Bucket:
    """Iterates over (key, value) in key order. The value is a Bucket for a nested bucket."""

    def __init__(self, database: Database, root: int, inline: tuple[int, int], depth: int) -> None:
        """If `root` is 0, `inline` holds the start and end of the bucket's only leaf in the file."""
        if depth > MAX_DEPTH:
            raise BadDatabase("buckets are nested too deeply")
        self._database = database
        self._root = root
        self._inline = inline
        self._depth = depth

    def __iter__(self) -> Iterator[tuple[bytes, Element]]:
        previous_key = b""
        for leaf in self.leaves():
            for is_bucket, key, start, end in elements(self._database.bytes_, [leaf], previous_key):
                yield key, self._nested(start, end) if is_bucket else self._database.bytes_[start:end]
                previous_key = key

    def last_key(self) -> bytes:
        """Returns the highest key, or b"" if the bucket is empty. It reads only one path through the tree."""
        database, page_id = self._database, self._root
        for _ in range(MAX_DEPTH if page_id else 0):
            kind, count, start, end = database.page(page_id)
            if kind != BRANCH or not count:
                break
            *_, page_id = self._children(page_id, start, end, count)
        return max((key for key, _ in Bucket(database, page_id, self._inline, self._depth)), default=b"")

    def leaves(self) -> Iterator[Leaf]:
        """Yields the bucket's leaves in order, without reading their elements. The caller must read them with
        elements() while it iterates, because only that function's check of the key order detects a cycle of
        pages."""
        database = self._database
        if not self._root:
            start, end = self._inline
            if end - start < HEADER.size:
                raise BadDatabase(f"an inline bucket of {end - start} bytes is too short")
            _, kind, count, _ = HEADER.unpack_from(database.bytes_, start)
            if kind != LEAF:
                raise BadDatabase(f"an inline bucket of kind {kind} is not a leaf")
            yield start, end, count
            return
        # Each entry of the stack iterates over the children of a branch page.
        stack: list[Iterator[int]] = [iter((self._root,))]
        while stack:
            page_id = next(stack[-1], None)
            if page_id is None:
                stack.pop()
                continue
            kind, count, start, end = database.page(page_id)
            if kind == BRANCH and count and len(stack) <= MAX_DEPTH:
                stack.append(self._children(page_id, start, end, count))
            elif kind == LEAF and (count or page_id == self._root):
                yield start, end, count
            else:
                raise BadDatabase(f"page {page_id} of kind {kind} with {count} elements in a tree")

    def _children(self, page_id: int, start: int, end: int, count: int) -> Iterator[int]:
        """Returns the page IDs of the children of a branch page."""
        if start + HEADER.size + count * ELEMENT_BYTES > end:
            raise BadDatabase(f"page {page_id} is too small for {count} elements")
        data, offset = self._database.bytes_, start + HEADER.size
        return iter([BRANCH_ELEMENT.unpack_from(data, offset + ELEMENT_BYTES * i)[2] for i in range(count)])

    def _nested(self, start: int, end: int) -> Bucket:
        if end - start < BUCKET.size:
            raise BadDatabase(f"a bucket's value of {end - start} bytes is too short")
        root, _ = BUCKET.unpack_from(self._database.bytes_, start)
        return Bucket(self._database, root, (start + BUCKET.size, end), self._depth + 1)


Element = bytes | Bucket


def elements(
    data: mmap.mmap, leaves: Iterable[Leaf], previous_key: bytes
) -> Iterator[tuple[int, bytes, int, int]]:
    """Yields (whether it is a bucket, key, start of the value, end of the value) for each element of the leaves. All
    keys must be greater than `previous_key`. Raises BadDatabase."""
    for start, end, count in leaves:
        offset = start + HEADER.size
        if offset + count * ELEMENT_BYTES > end:
            raise BadDatabase(f"the leaf at byte {start} is too small for {count} elements")
        for flags, position, key_size, value_size in LEAF_ELEMENT.iter_unpack(
            data[offset : offset + count * ELEMENT_BYTES]
        ):
            value_start = offset + position + key_size
            if value_start + value_size > end:
                raise BadDatabase(f"an element of the leaf at byte {start} extends past the leaf's end")
            key = data[value_start - key_size : value_start]
            if not previous_key < key:
                raise BadDatabase(f"keys do not ascend in the leaf at byte {start}: {key[:64]!r}")
            previous_key = key
            yield flags & IS_BUCKET, key, value_start, value_start + value_size
            offset += ELEMENT_BYTES


def _mark(used_pages: bytearray, page_id: int, use: str) -> None:
    """Marks a page as accounted for. Raises BadDatabase, whose message includes `use`, if it is marked already or out
    of range."""
    if not page_id < len(used_pages) or used_pages[page_id]:
        raise BadDatabase(f"page {page_id} is {use} and something else too")
    used_pages[page_id] = 1
