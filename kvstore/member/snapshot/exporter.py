"""Makes snapshots and hashes of a running member, in a child process (export_process.py)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

from kvstore.member.child_process import ChildFailed, ChildFoundCorruption, ChildProcess
from kvstore.member.large_files import free
from kvstore.member.snapshot.spool import BLOCK_BYTES, NUMBER, PLACE, SpoolReader
from kvstore.member.state.storage.backend import DATABASE

_KEEP_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(64 << 20)}
"""For glibc: a freed block is used again. By default its memory is returned, and mapped anew for the next one, which
takes a tenth of the time."""
_MODULE = "kvstore.member.snapshot.export_process"
_DIGEST_BYTES = 32  # of SHA-256


class ExportFailed(Exception):
    """The text is one line, for the client."""


class Snapshot:
    """A snapshot that can be read while the child process makes it. The process does not wait for the reader."""

    def __init__(self, exporter: Exporter) -> None:
        """Raises ExportFailed."""
        import tempfile  # late, because an idle member does not need it

        self._exporter = exporter
        try:
            self._file = tempfile.TemporaryFile(dir=exporter.directory, buffering=0)  # noqa: SIM115  see close()
        except OSError as error:
            raise ExportFailed(str(error)) from None
        self._reader = SpoolReader(self._file.fileno())
        self._answers: asyncio.Queue[bytes | ExportFailed] = asyncio.Queue()

    async def make(self) -> None:
        """Runs the child process to its end. If it fails, whoever reads gets ExportFailed."""
        try:
            async with self._exporter.process("snapshot", stdin=self._file.fileno()) as output:
                size = await output.readexactly(NUMBER.size)
                self._answers.put_nowait(size)
                for _ in range(0, NUMBER.unpack(size)[0], BLOCK_BYTES):
                    self._answers.put_nowait(await output.readexactly(PLACE.size))
                self._answers.put_nowait(await output.readexactly(_DIGEST_BYTES))
        except ExportFailed as error:
            self._answers.put_nowait(error)
        except Exception as error:
            self._answers.put_nowait(ExportFailed(repr(error)))  # else the reader would wait for ever
            raise

    async def size(self) -> int:
        """In bytes, without the digest. To be called first."""
        return int(NUMBER.unpack(await self._answer())[0])

    async def read(self, parts: Sequence[memoryview]) -> None:
        """Reads the next BLOCK_BYTES, or what is left, into these buffers, in a thread."""
        place = PLACE.unpack(await self._answer())[0]
        if self._reader.read_cached(place, parts):
            return
        reading = asyncio.get_running_loop().run_in_executor(None, self._reader.read, place, parts)
        try:
            await asyncio.wait((reading,))
        finally:
            if not reading.done():  # cancelled: the file is closed next
                await asyncio.wait((reading,))
        try:
            reading.result()
        except OSError as error:
            raise ExportFailed(str(error)) from None

    async def digest(self) -> bytes:
        """SHA-256 of all blocks. To be called last."""
        return await self._answer()

    async def _answer(self) -> bytes:
        answer = await self._answers.get()
        if isinstance(answer, ExportFailed):
            raise answer
        return answer

    def close(self) -> None:
        """Closes the file at once, and frees its space in a thread."""
        descriptor = os.dup(self._file.fileno())
        self._file.close()
        asyncio.get_running_loop().run_in_executor(None, free, descriptor)


@dataclass
class Exporter:
    """Starts the child process, and waits for it without blocking the member."""

    database_dir: str  # with the member's LMDB files
    directory: str  # for temporary files
    map_bytes: int
    on_unreadable: Callable[[], None] = lambda: None  # LMDB refuses to read a page

    def snapshot(self) -> Snapshot:
        """Raises ExportFailed."""
        return Snapshot(self)

    async def hash(self) -> int:
        """CRC-32C of the whole state. Raises ExportFailed."""
        async with self.process("hash", stdin=subprocess.DEVNULL) as output:
            return int(NUMBER.unpack(await output.readexactly(NUMBER.size))[0])

    @contextlib.asynccontextmanager
    async def process(self, kind: str, *, stdin: int) -> AsyncIterator[asyncio.StreamReader]:
        """Runs the child process. Yields what it writes. Raises ExportFailed if that ends too early."""
        arguments = kind, os.path.join(self.database_dir, DATABASE), str(self.map_bytes)
        try:
            async with ChildProcess(_MODULE, *arguments, stdin=stdin, environment=_KEEP_MEMORY) as child:
                try:
                    yield child.output
                except asyncio.IncompleteReadError:
                    await child.finish()  # raises the reason
                    raise ChildFailed("the export ended early") from None
                await child.finish()
        except (ChildFailed, OSError) as error:
            if isinstance(error, ChildFoundCorruption):
                self.on_unreadable()
            for full in map(os.strerror, (errno.ENOSPC, errno.EDQUOT)):
                if full in str(error):  # the client's own disk may well have room
                    raise ExportFailed(f"{full} on the member's machine, in {self.directory}") from None
            raise ExportFailed(str(error)) from None
