"""A checksum of the whole database file, from an orderly stop of a member to its next start.

A start reads and checks each record, unless the file is as it was left, which takes a tenth of the time to find out.
The checksum is good for one start: after a crash, or when a member has found damage, there is none.

LMDB's first two pages change with each commit. If they are as they were, and others are not, nobody has written, and
the file is damaged, even if every record can be read: the damage may be in the list of free pages, which decides what
the next commits overwrite. If they have changed, another version may have written since.
"""

from __future__ import annotations

import contextlib
import math
import os
import zlib
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from typing import Final

from kvstore import log
from kvstore.member.state.encoding.checksums import PROGRESS_EVERY_S, Damaged
from kvstore.member.state.storage.reader import fast_crc32

SUFFIX: Final = ".crc32"
"""Ends the name of the checksum's file."""
FIRST_PAGES_BYTES: Final = 2 * 4096
_DIGITS: Final = 8
BUFFER_BYTES: Final = 256 << 10
PART_BYTES: Final = 16 << 20
STOP_MAX_S: Final = 5.0
"""If it takes longer, the member stops without a checksum."""


def store(path: str) -> None:
    """To be called when the database is closed."""
    with contextlib.suppress(OSError):  # TimeoutError is one
        checksum = _checksum_of(path, STOP_MAX_S)
        with open(path + SUFFIX, "w") as file:
            file.write(checksum)


def is_unchanged(path: str) -> bool:
    """Whether the database is as it was at store(). Deletes the checksum. Raises Damaged."""
    try:
        with open(path + SUFFIX) as file:
            stored = file.read()
        os.unlink(path + SUFFIX)
        found = _checksum_of(path, math.inf)
    except OSError:
        return False
    if stored != found and stored[:_DIGITS] == found[:_DIGITS]:
        raise Damaged("the file has changed since the member closed it")
    return stored == found


def _checksum_of(path: str, limit_s: float) -> str:
    """The CRC-32 of the first pages and of each part, in hexadecimal digits. Raises OSError."""
    began = monotonic()
    due, found = began + PROGRESS_EVERY_S, []
    with open(path, "rb", buffering=0) as file, ThreadPoolExecutor(os.cpu_count()) as pool:
        size = os.fstat(file.fileno()).st_size
        crc32 = fast_crc32() if size > PART_BYTES else zlib.crc32
        found.append(f"{crc32(os.pread(file.fileno(), FIRST_PAGES_BYTES, 0)):08x}")

        def checksum_of_part(start: int) -> str:
            buffer, checksum = memoryview(bytearray(BUFFER_BYTES)), 0
            for place in range(start, start + PART_BYTES, BUFFER_BYTES):
                count = os.preadv(file.fileno(), [buffer], place)
                checksum = crc32(buffer[:count], checksum)
            return f"{checksum:08x}"

        for part in pool.map(checksum_of_part, range(0, size, PART_BYTES)):
            found.append(part)
            if monotonic() > due:
                if due > began + limit_s:
                    raise TimeoutError
                due += PROGRESS_EVERY_S
                log.info(
                    "reading the database", percent=100 * (len(found) - 1) * PART_BYTES // size, database=path
                )
    return "".join(found)
