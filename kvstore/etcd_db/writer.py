"""Writes a bbolt database in one pass, from items in key order, with constant memory.

The tree is built bottom-up. Each level keeps only the page that it is filling. A full page is written to the file,
and its first key and page id are added to the level above. No page is therefore changed later, and the same input
always produces the same file.

The meta pages at the beginning contain the size of the file and the page id of its root, so write_database()
writes them last. Alternatively, the class Layout computes both values before the largest bucket is read, so
that the file can be sent while it is written.

Pages are filled completely. bbolt leaves room for new keys, but a snapshot is only read.
"""

import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from operator import lt
from typing import BinaryIO, Union

from kvstore.etcd_db.pages import (
    BUCKET,
    ELEMENT_BYTES,
    HEADER,
    IS_BUCKET,
    MAX_INLINE_BYTES,
    MAX_KEY_BYTES,
    PAGE_BYTES,
    Buffer,
    Meta,
    encode_branch,
    encode_freelist,
    encode_leaf,
    encode_meta,
    leaf_parts,
    page_span,
)

Items = Iterable[tuple[bytes, Union[bytes, "Items"]]]
"""(key, value) in ascending order of keys. A value that is not bytes is a nested bucket."""

Buckets = Iterable[tuple[bytes, Items]]

Run = tuple[Sequence[bytes], Sequence[Buffer]]
"""A run of keys in ascending order and their values, with 1 to 65,535 items."""

Write = Callable[[Sequence[Buffer], int], object]
"""Called with buffers to write consecutively, and their total size in bytes."""

MIN_BRANCH_KEYS = 2  # bbolt does not allow a branch page with one child
_FIRST_FREE_PAGE = 3  # after two metas and the freelist
_FREELIST_PAGE = 2


def write_database(file: BinaryIO, buckets: Items) -> int:
    """Writes a database to an empty file, without fsync. Returns its size in bytes. Raises ValueError if keys are not
    in ascending order, or too long for bbolt."""
    file.seek(PAGE_BYTES * _FIRST_FREE_PAGE)
    pages = _Pages(lambda parts, size: file.write(b"".join(parts)), _FIRST_FREE_PAGE)
    root, _ = _tree(pages, buckets, may_be_inline=False)
    file.seek(0)
    file.write(_first_pages(root, pages.next_id))
    file.seek(0, os.SEEK_END)
    return pages.next_id * PAGE_BYTES


class Layout:
    """Computes the positions of all pages before the largest bucket is read. That bucket has no nested
    buckets, and is supplied in runs (lists of consecutive items). Each run becomes one large leaf page, which
    saves work and branch pages; bbolt splits such a page when it modifies it. The other buckets are encoded
    and held in memory."""

    def __init__(self, others: Buckets, name: bytes, run_sizes: Iterable[int], key_bytes: int) -> None:
        """`name` is the name of the largest bucket, and `others` holds all other buckets. `run_sizes` gives an upper
        bound for the size of each leaf of the largest bucket, and must not be empty. `key_bytes` is the length of that
        bucket's longest key."""
        self._key_bytes = key_bytes
        self._others: list[Buffer] = []
        pages = _Pages(lambda parts, size: self._others.extend(parts), _FIRST_FREE_PAGE)
        buckets = {other: _bucket(pages, content) for other, content in others}
        self._first_leaf_id = pages.next_id
        self._leaf_page_counts = array("I", map(page_span, run_sizes))
        # A dry run, which only counts the remaining pages.
        page_counter = _Pages(lambda parts, size: None, self._first_leaf_id)
        branches = _Branches(page_counter, key_bytes)
        for span in self._leaf_page_counts:
            branches.add(b"", page_counter.next_id)
            page_counter.next_id += span
        buckets[name] = _BucketValue(BUCKET.pack(branches.finish(), 0))
        self._buckets = sorted(buckets.items())
        self._root, _ = _tree(page_counter, self._buckets, may_be_inline=False)
        self._page_count = page_counter.next_id

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self._page_count * PAGE_BYTES

    def write(self, write: Write, runs: Iterable[Run]) -> None:
        """Writes the file sequentially. Raises ValueError if the runs do not match `run_sizes` or are not in ascending
        order."""
        header_pages = _first_pages(self._root, self._page_count)
        write((header_pages,), len(header_pages))
        write(self._others, sum(map(len, self._others)))
        pages = _Pages(write, self._first_leaf_id)
        branches, previous_key = _Branches(pages, self._key_bytes), b""
        for span, (keys, values) in zip(self._leaf_page_counts, runs, strict=True):
            first_key = keys[0] if keys else b""
            if keys and (not previous_key < first_key or not all(map(lt, keys, islice(keys, 1, None)))):
                raise ValueError(f"keys do not ascend after {previous_key[:64]!r}")
            if len(first_key) > self._key_bytes:
                raise ValueError(f"a key of {len(first_key)} bytes after {previous_key[:64]!r}")
            page_id, previous_key = pages.next_id, keys[-1] if keys else b""
            parts, size = leaf_parts(page_id, [0] * len(keys), keys, values, span)
            pages.write(parts, size, span)
            branches.add(first_key, page_id)
        branches.finish()
        _tree(pages, self._buckets, may_be_inline=False)
        if pages.next_id != self._page_count:
            raise ValueError(f"{pages.next_id} pages instead of {self._page_count}")


class _BucketValue(bytes):
    """The value that represents a bucket in its parent's leaf, once the bucket's pages are written."""


def _first_pages(root: int, page_count: int) -> bytes:
    """Encodes the two meta pages and the freelist, with which the file begins."""
    metas = [Meta(PAGE_BYTES, root, _FREELIST_PAGE, page_count, transaction) for transaction in (2, 1)]
    freelist = encode_freelist(_FREELIST_PAGE).ljust(PAGE_BYTES, b"\0")
    return b"".join([*(encode_meta(meta, page_id) for page_id, meta in enumerate(metas)), freelist])


class _Pages:
    """Writes pages one after another, in the order of their ids."""

    def __init__(self, write: Write, next_id: int) -> None:
        self._write = write
        self.next_id = next_id

    def write(self, parts: list[Buffer], size: int, span: int = 0) -> None:
        """Writes a page of `size` bytes. `span` is the number of pages it takes; the default is as few as possible."""
        span = span or page_span(size)
        padding = span * PAGE_BYTES - size
        if padding < 0:
            raise ValueError(f"{size} bytes do not fit into {span} pages")
        parts.append(bytes(padding))
        self._write(parts, size + padding)
        self.next_id += span


class _Branches:
    """One level of branch pages. `_above` is the next level toward the root."""

    def __init__(self, pages: _Pages, key_bytes: int = 0) -> None:
        """Each key counts as at least `key_bytes` long, so that the number of pages does not depend on the keys."""
        self._pages = pages
        self._key_bytes = key_bytes
        self._keys: list[bytes] = []
        self._children: list[int] = []
        self._size = HEADER.size
        self._keys_per_full_page = 0  # 0 until the current page is full
        self._above: _Branches | None = None

    def add(self, key: bytes, child: int) -> None:
        """Adds a child page. A full branch page is written only when MIN_BRANCH_KEYS further keys are available for the
        next branch page."""
        self._size += self._element_bytes(key)
        if not self._keys_per_full_page and self._size > PAGE_BYTES and len(self._keys) >= MIN_BRANCH_KEYS:
            self._keys_per_full_page = len(self._keys)
        self._keys.append(key)
        self._children.append(child)
        if self._keys_per_full_page and len(self._keys) == self._keys_per_full_page + MIN_BRANCH_KEYS:
            self._write(self._keys_per_full_page)

    def finish(self) -> int:
        """Writes the remaining pages. Returns the page id of the tree's root."""
        if self._above is None and len(self._children) == 1:
            return self._children[0]
        if self._keys_per_full_page > MIN_BRANCH_KEYS:
            self._write(len(self._keys) - MIN_BRANCH_KEYS)
        if self._above is None:
            return self._write_page(len(self._keys))[1]
        self._write(len(self._keys))
        return self._above.finish()

    @property
    def empty(self) -> bool:
        return self._above is None and not self._keys

    def _element_bytes(self, key: bytes) -> int:
        return ELEMENT_BYTES + max(len(key), self._key_bytes)

    def _write(self, count: int) -> None:
        """Writes a page with the first `count` children, and adds it to the level above."""
        first, page_id = self._write_page(count)
        if self._above is None:
            self._above = _Branches(self._pages, self._key_bytes)
        self._above.add(first, page_id)

    def _write_page(self, count: int) -> tuple[bytes, int]:
        """Writes a page with the first `count` children. Returns its first key and its page ID."""
        page_id = self._pages.next_id
        keys, self._keys = self._keys[:count], self._keys[count:]
        children, self._children = self._children[:count], self._children[count:]
        page = encode_branch(page_id, keys, children)
        self._pages.write([page], len(page))
        self._keys_per_full_page = 0
        self._size = HEADER.size + sum(map(self._element_bytes, self._keys))
        return keys[0], page_id


def _tree(pages: _Pages, items: Items, *, may_be_inline: bool) -> tuple[int, bytes]:
    """Writes a bucket. Returns (page id of its root, b""), or (0, its only page) if it is small enough to be inline."""
    flags: list[int] = []
    keys: list[bytes] = []
    values: list[bytes] = []
    size, previous_key, has_buckets = HEADER.size, b"", False
    branches = _Branches(pages)
    for key, content in items:
        if not previous_key < key or len(key) > MAX_KEY_BYTES:
            raise ValueError(f"key {key[:64]!r} of {len(key)} bytes after {previous_key[:64]!r}")
        previous_key, flag = key, 0
        value = content if isinstance(content, bytes) else _bucket(pages, content)
        if isinstance(value, _BucketValue):
            flag, has_buckets = IS_BUCKET, True
        element_bytes = ELEMENT_BYTES + len(key) + len(value)
        if keys and size + element_bytes > PAGE_BYTES:
            branches.add(keys[0], _leaf(pages, flags, keys, values))
            flags, keys, values, size = [], [], [], HEADER.size
        flags.append(flag)
        keys.append(key)
        values.append(value)
        size += element_bytes
    if branches.empty:
        if may_be_inline and not has_buckets and size <= MAX_INLINE_BYTES:
            return 0, encode_leaf(0, flags, keys, values)
        return _leaf(pages, flags, keys, values), b""
    branches.add(keys[0], _leaf(pages, flags, keys, values))
    return branches.finish(), b""


def _bucket(pages: _Pages, items: Items) -> _BucketValue:
    root, inline = _tree(pages, items, may_be_inline=True)
    return _BucketValue(BUCKET.pack(root, 0) + inline)


def _leaf(pages: _Pages, flags: list[int], keys: list[bytes], values: list[bytes]) -> int:
    """Writes a leaf page. Returns its id."""
    page_id = pages.next_id
    page = encode_leaf(page_id, flags, keys, values)
    pages.write([page], len(page))
    return page_id
