"""Makes snapshots and hashes of a running member, in a child process (export_process.py)."""

import asyncio
import contextlib
import errno
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
lazy import tempfile

from kvstore.member.child_process import ChildFailed, ChildFoundCorruption, ChildProcess
from kvstore.member.large_files import free
from kvstore.member.snapshot.spool import BLOCK_BYTES, BLOCK_POSITION, NUMBER, SpoolReader
from kvstore.member.state.storage.backend import DATABASE

_MALLOC_ENVIRONMENT = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(64 << 20)}
"""Makes glibc reuse freed blocks. By default it unmaps each block and maps the next one, which takes a tenth of the
export's time."""
_MODULE = "kvstore.member.snapshot.export_process"
_DIGEST_BYTES = 32  # of SHA-256


class ExportFailed(Exception):
    """An export failed. The message is one line, which is sent to the client."""


class Snapshot:
    """A snapshot that can be read while the child process makes it. The process does not wait for the reader."""

    def __init__(self, exporter: Exporter) -> None:
        """Creates the spool file, through which the child passes the snapshot's blocks. Raises ExportFailed."""
        self._exporter = exporter
        try:
            self._file = tempfile.TemporaryFile(dir=exporter.directory, buffering=0)  # noqa: SIM115  see close()
        except OSError as error:
            raise ExportFailed(str(error)) from None
        self._reader = SpoolReader(self._file.fileno())
        self._messages: asyncio.Queue[bytes | ExportFailed] = asyncio.Queue()
        """The child's output in order: the snapshot's size, the position of each block in the spool file, and the
        digest."""

    async def make(self) -> None:
        """Runs the child process to completion. If it fails, the reading methods raise ExportFailed."""
        try:
            async with self._exporter.process("snapshot", stdin=self._file.fileno()) as output:
                size = await output.readexactly(NUMBER.size)
                self._messages.put_nowait(size)
                for _ in range(0, NUMBER.unpack(size)[0], BLOCK_BYTES):
                    self._messages.put_nowait(await output.readexactly(BLOCK_POSITION.size))
                self._messages.put_nowait(await output.readexactly(_DIGEST_BYTES))
        except ExportFailed as error:
            self._messages.put_nowait(error)
        except Exception as error:
            self._messages.put_nowait(ExportFailed(repr(error)))  # otherwise the reader would wait forever
            raise

    async def size(self) -> int:
        """Returns the snapshot's size in bytes, excluding the digest. Call this first."""
        return int(NUMBER.unpack(await self._next_message())[0])

    async def read(self, parts: Sequence[memoryview]) -> None:
        """Reads the next block, of at most BLOCK_BYTES, into `parts`. Disk reads happen in a thread."""
        position = BLOCK_POSITION.unpack(await self._next_message())[0]
        if self._reader.read_cached(position, parts):
            return
        read_future = asyncio.get_running_loop().run_in_executor(None, self._reader.read, position, parts)
        try:
            await asyncio.wait((read_future,))
        finally:
            if not read_future.done():
                # This task was cancelled. The thread must finish before the file is closed.
                await asyncio.wait((read_future,))
        try:
            read_future.result()
        except OSError as error:
            raise ExportFailed(str(error)) from None

    async def digest(self) -> bytes:
        """Returns the SHA-256 digest of all blocks. Call this last."""
        return await self._next_message()

    async def _next_message(self) -> bytes:
        message = await self._messages.get()
        if isinstance(message, ExportFailed):
            raise message
        return message

    def close(self) -> None:
        """Closes the file immediately, and frees its space in a thread."""
        descriptor = os.dup(self._file.fileno())
        self._file.close()
        asyncio.get_running_loop().run_in_executor(None, free, descriptor)


@dataclass
class Exporter:
    """Starts the child process, and waits for it without blocking the member."""

    database_dir: str  # contains the member's LMDB files
    directory: str  # for temporary files
    map_bytes: int
    on_unreadable: Callable[[], None]  # called when the child process finds corruption

    def snapshot(self) -> Snapshot:
        """Returns a new Snapshot, whose make() starts the export. Raises ExportFailed."""
        return Snapshot(self)

    async def hash(self) -> int:
        """Returns the CRC-32C of the whole state. Raises ExportFailed."""
        async with self.process("hash", stdin=subprocess.DEVNULL) as output:
            return int(NUMBER.unpack(await output.readexactly(NUMBER.size))[0])

    @contextlib.asynccontextmanager
    async def process(self, kind: str, *, stdin: int) -> AsyncIterator[asyncio.StreamReader]:
        """Runs the child process and yields its output. Raises ExportFailed if the process fails or its output ends
        early."""
        arguments = kind, os.path.join(self.database_dir, DATABASE), str(self.map_bytes)
        try:
            async with ChildProcess(
                _MODULE, *arguments, stdin=stdin, environment=_MALLOC_ENVIRONMENT
            ) as child:
                try:
                    yield child.output
                except asyncio.IncompleteReadError:
                    await child.finish()  # raises the reason
                    raise ChildFailed("the export ended early") from None
                await child.finish()
        except (ChildFailed, OSError) as error:
            if isinstance(error, ChildFoundCorruption):
                self.on_unreadable()
                raise ExportFailed(
                    "the member's database is corrupt; use another member, or retry after this one has repaired "
                    f"itself ({error})"
                ) from None
            for disk_full_text in map(os.strerror, (errno.ENOSPC, errno.EDQUOT)):
                if disk_full_text in str(error):
                    # Say whose disk is full, because the client's may have free space.
                    raise ExportFailed(
                        f"{disk_full_text} on the member's machine, in {self.directory}"
                    ) from None
            raise ExportFailed(str(error)) from None
