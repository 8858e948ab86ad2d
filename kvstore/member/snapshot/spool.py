"""A spool file: one process passes a stream of blocks to another, which may read them much later.

The reading process opens the file, and the writing process inherits its descriptor. They therefore share the file
offset, which reads and writes do not use. The reader sets the offset to the number of blocks that it has read. The
writer can then reuse the places (block-sized slots in the file) of those blocks. If the reader keeps up, the file stays
small and in the CPU cache. Otherwise it grows.
"""

import os
import queue
import struct
import threading
from collections import deque
from collections.abc import Callable, Sequence
lazy import hashlib

BLOCK_BYTES = 256 << 10
"""The member reads and sends one block per event-loop iteration. With 1 MiB blocks, concurrent puts take 50% longer."""
NUMBER = struct.Struct("<Q")
"""The message that carries a snapshot's size or a hash."""
BLOCK_POSITION = struct.Struct("<I")
"""The message with which the writer announces a block: its position in the file, in units of BLOCK_BYTES."""
_JOINED_BYTES_MAX = 128 << 10
"""The parts of a write up to this total size are joined before they are split into blocks."""

Buffer = bytes | memoryview


class SpoolWriter:
    """Splits a stream into blocks of BLOCK_BYTES (the last may be shorter), writes them and computes their SHA-256."""

    def __init__(self, descriptor: int, announce: Callable[[bytes], object]) -> None:
        """`announce` is called with a BLOCK_POSITION message after each block has been written."""
        self._descriptor = descriptor
        self._announce = announce
        self._digest = hashlib.sha256()
        self._unhashed: queue.Queue[bytes | None] = queue.Queue(1)  # the next block to hash
        self._hash_thread = threading.Thread(target=self._hash, daemon=True)
        self._hash_thread.start()
        self._parts: list[Buffer] = []
        self._size = 0  # the total size of _parts; always below BLOCK_BYTES
        self._unread_places: deque[int] = deque()  # places, in the order of the blocks
        self._free_places: list[int] = []
        self._blocks_read = 0  # the number of blocks that had been read at the last check

    def write(self, parts: Sequence[Buffer], size: int) -> None:
        """Appends `parts`, whose total size is `size` bytes. The buffers must stay valid until close()."""
        if self._size + size < BLOCK_BYTES:
            self._parts += parts
            self._size += size
            return
        for part in parts if size > _JOINED_BYTES_MAX else (b"".join(parts),):
            self._add(memoryview(part))

    def close(self) -> bytes:
        """Writes the last block. Returns the digest of everything."""
        if self._size:
            self._write_block(b"".join(self._parts))
        self._unhashed.put(None)
        self._hash_thread.join()
        return self._digest.digest()

    def _hash(self) -> None:
        """Hashes the blocks on a thread, because hashing takes a quarter of the time and releases the GIL."""
        while block := self._unhashed.get():
            self._digest.update(block)

    def _add(self, part: memoryview) -> None:
        while self._size + len(part) >= BLOCK_BYTES:
            missing_bytes = BLOCK_BYTES - self._size
            self._parts.append(part[:missing_bytes])
            self._write_block(b"".join(self._parts))
            self._parts, self._size, part = [], 0, part[missing_bytes:]
        self._parts.append(part)
        self._size += len(part)

    def _write_block(self, block: bytes) -> None:
        self._unhashed.put(block)
        place, remaining = self._next_place(), memoryview(block)
        at = place * BLOCK_BYTES
        while remaining:
            written = os.pwrite(self._descriptor, remaining, at)
            at, remaining = at + written, remaining[written:]
        self._announce(BLOCK_POSITION.pack(place))

    def _next_place(self) -> int:
        blocks_read = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        for _ in range(blocks_read - self._blocks_read):
            self._free_places.append(self._unread_places.popleft())
        self._blocks_read = blocks_read
        place = self._free_places.pop() if self._free_places else len(self._unread_places)
        self._unread_places.append(place)
        return place


class SpoolReader:
    """Reads the blocks in the order in which they were announced."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._blocks_read = 0

    def read(self, place: int, parts: Sequence[memoryview]) -> None:
        """Reads the next block into the buffers `parts`, in order. Raises OSError if the block cannot be read
        completely."""
        size = sum(map(len, parts))
        count = os.preadv(self._descriptor, parts, place * BLOCK_BYTES)
        if count != size:
            raise OSError(f"{count} of {size} bytes could be read")
        self._mark_block_read()

    def read_cached(self, place: int, parts: Sequence[memoryview]) -> bool:
        """Reads like read() if the block is in the page cache. Returns whether the block was read."""
        if not hasattr(os, "RWF_NOWAIT"):
            return False
        try:
            count = os.preadv(self._descriptor, parts, place * BLOCK_BYTES, os.RWF_NOWAIT)
        except OSError:  # not cached, or not supported by this kernel or file system
            return False
        if count != sum(map(len, parts)):
            return False
        self._mark_block_read()
        return True

    def _mark_block_read(self) -> None:
        self._blocks_read += 1
        os.lseek(self._descriptor, self._blocks_read, os.SEEK_SET)
