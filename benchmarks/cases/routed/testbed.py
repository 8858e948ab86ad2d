"""Helper processes that a benchmark controls with lines of text."""

import asyncio
import os
import time
from pathlib import Path
from typing import Any

from tools.launcher.process import ProgramFailed

ANSWER_TIMEOUT_S = 60.0
LINE_BYTES_MAX = 1 << 24


class LineProcess:
    """A process that reads commands, one per line, and replies to each with a line."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, process: Any = None
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._process = process

    @classmethod
    async def run(cls, *command: str, environment: dict[str, str] | None = None) -> LineProcess:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, **(environment or {})},
            limit=LINE_BYTES_MAX,
            start_new_session=True,
        )
        assert process.stdout is not None and process.stdin is not None
        return cls(process.stdout, process.stdin, process)

    @classmethod
    async def at(cls, path: Path, timeout_s: float = 20.0) -> LineProcess:
        """Connects to a process that listens on a Unix socket, as soon as it does. Raises ProgramFailed."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                return cls(*await asyncio.open_unix_connection(str(path)))
            except OSError:
                if time.monotonic() > deadline:
                    raise ProgramFailed(f"no process listens on {path}") from None
                await asyncio.sleep(0.01)

    def send(self, command: str) -> None:
        self._writer.write(f"{command}\n".encode())

    async def read_line(self, timeout_s: float = ANSWER_TIMEOUT_S) -> str:
        try:
            async with asyncio.timeout(timeout_s):
                line = await self._reader.readline()
        except TimeoutError:
            raise ProgramFailed(f"no reply within {timeout_s:g} s") from None
        if not line:
            raise ProgramFailed("the process exited without a reply")
        return line.decode().strip()

    async def request(self, command: str, timeout_s: float = ANSWER_TIMEOUT_S) -> str:
        self.send(command)
        return await self.read_line(timeout_s)

    async def close(self) -> None:
        self._writer.close()
        if self._process is not None:
            try:
                async with asyncio.timeout(5):
                    await self._process.wait()
            except TimeoutError:
                self._process.kill()
                await self._process.wait()
