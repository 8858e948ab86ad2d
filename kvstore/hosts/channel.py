"""The Unix socket through which a member passes Enroll to the registrar of its host.

A connection carries one request, which is the caller's verified common name, a newline and the encoded message. The
response is one byte with the gRPC status, and then the encoded message or the error text. Each is preceded by its
length in four bytes.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Iterator

SOCKET_VARIABLE = "_KVSTORE_REGISTRAR_SOCKET"
TIMEOUT_S = 30.0
"""The time limit for one enrollment, which may queue behind those of a whole fleet."""


@contextlib.contextmanager
def address(path: str | os.PathLike[str]) -> Iterator[str]:
    """Yields a short path to a socket, because its address is limited to 107 bytes. Raises OSError."""
    directory, name = os.path.split(os.path.abspath(path))
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}" if sys.platform == "linux" else os.fspath(path)
    finally:
        os.close(descriptor)


async def send(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(len(data).to_bytes(4) + data)
    await writer.drain()


async def receive(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))


async def ask(path: str, caller: str, request: bytes) -> tuple[int, bytes]:
    """Returns the registrar's status and response. Raises OSError and EOFError."""
    async with asyncio.timeout(TIMEOUT_S):
        with address(path) as short_path:
            reader, writer = await asyncio.open_unix_connection(short_path)
        with contextlib.closing(writer):
            await send(writer, caller.encode() + b"\n" + request)
            response = await receive(reader)
    return response[0], response[1:]
