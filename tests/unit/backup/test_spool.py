"""Blocks pass through a spool file intact, whatever the sizes of the writes and the pace of the reader."""

import hashlib
import os
import random
import tempfile

import pytest

from kvstore.member.snapshot.spool import BLOCK_BYTES, BLOCK_POSITION, SpoolReader, SpoolWriter


def read(reader, location, size):
    block = bytearray(size)
    view = memoryview(block)
    reader.read(BLOCK_POSITION.unpack(location)[0], [view[: size // 3], view[size // 3 :]])
    return bytes(block)


@pytest.mark.parametrize("lag", [0, 2, 100])
@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES, 5 * BLOCK_BYTES, 5 * BLOCK_BYTES + 9])
def test_any_sizes_and_a_reader_that_lags(size, lag):
    """The reader leaves `lag` blocks unread. The file must not grow beyond these blocks plus one."""
    rng = random.Random(size + lag)
    content = rng.randbytes(size)
    locations = []
    blocks = []
    with tempfile.TemporaryFile(buffering=0) as file:
        reader = SpoolReader(file.fileno())

        def read_until(unread_count):
            while len(locations) - len(blocks) > unread_count:
                offset = len(blocks) * BLOCK_BYTES
                blocks.append(read(reader, locations[len(blocks)], min(BLOCK_BYTES, size - offset)))

        def on_block_written(location):
            locations.append(location)
            read_until(lag)

        writer, offset = SpoolWriter(file.fileno(), on_block_written), 0
        while offset < size:
            parts = []
            for _ in range(rng.randrange(1, 4)):
                step = rng.choice([1, 30_000, 200_000, BLOCK_BYTES // 2, 2 * BLOCK_BYTES])
                parts.append(content[offset : offset + step])
                offset += step
            writer.write(parts, sum(map(len, parts)))
        assert writer.close() == hashlib.sha256(content).digest()
        read_until(0)
        assert os.fstat(file.fileno()).st_size <= (lag + 1) * BLOCK_BYTES
    assert b"".join(blocks) == content
