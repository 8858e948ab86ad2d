"""Sends commands to HAProxy's runtime API on its stats socket, and reads the responses.

Connections are short-lived. After an HAProxy reload, a persistent connection would keep the old process alive
and continue to talk to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Sequence

from kvstore.services.routing.proxy_updater import ProxyError

# HAProxy 2.4 and 2.5 add and delete servers only in experimental mode; later versions ignore the mode.
PREAMBLE = ("prompt", "experimental-mode on")
ANSWER_TIMEOUT_S = 5.0
READ_BYTES = 65536
COMMANDS_PER_WRITE = 100
PROMPT = b"\n> "


class Exchange:
    """A batch of commands that has been sent, and their responses.

    The constructor sends the commands before it returns: connecting to a Unix socket and writing to it do not wait for
    the event loop. The constructor raises ProxyError.
    """

    def __init__(self, socket_path: str, commands: Sequence[str]) -> None:
        self._socket_path = socket_path
        self._command_count = len(commands)
        text = "".join(f"{command}\n" for command in [*PREAMBLE, *commands, "quit"]).encode()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.setblocking(False)
        try:
            self._socket.connect(socket_path)
            self._unsent = text[self._socket.send(text) :]
        except OSError as error:
            self._socket.close()
            raise self._error(error) from None

    async def answers(self) -> list[str]:
        """Returns one response for each command. Raises ProxyError."""
        loop = asyncio.get_running_loop()
        received: list[bytes] = []
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                if self._unsent:
                    await loop.sock_sendall(self._socket, self._unsent)
                while data := await loop.sock_recv(self._socket, READ_BYTES):
                    received.append(data)
        except TimeoutError:
            raise ProxyError(f"{self._socket_path}: no answer within {ANSWER_TIMEOUT_S:g} s") from None
        except OSError as error:
            raise self._error(error) from None
        finally:
            self._socket.close()
        answers = b"".join(received).decode(errors="replace").split("\n> ")
        if len(answers) <= len(PREAMBLE) + self._command_count:
            raise ProxyError(f"{self._socket_path}: the connection ended before every command was answered")
        return [answer.strip() for answer in answers[len(PREAMBLE) :][: self._command_count]]

    def close(self) -> None:
        """Closes the connection without reading the answers."""
        self._socket.close()

    def _error(self, error: OSError) -> ProxyError:
        return ProxyError(f"{self._socket_path}: {error.strerror or error}")


async def ask(socket_path: str, commands: Sequence[str]) -> list[str]:
    """Sends the commands and returns one answer for each. Raises ProxyError."""
    return await Exchange(socket_path, commands).answers()


class Connection:
    """A connection for several exchanges, all of which reach the same HAProxy process. See connected()."""

    def __init__(self, socket_path: str, stream: socket.socket) -> None:
        self._socket_path = socket_path
        self._socket = stream
        self._preamble: Sequence[str] = PREAMBLE  # sent with the first commands

    async def ask(self, commands: Sequence[str]) -> list[str]:
        """Sends the commands and returns one answer for each. Raises ProxyError."""
        answers: list[str] = []
        try:
            for start in range(0, len(commands), COMMANDS_PER_WRITE):
                preamble, self._preamble = self._preamble, ()
                async with asyncio.timeout(ANSWER_TIMEOUT_S):
                    received = await self._exchange(
                        [*preamble, *commands[start : start + COMMANDS_PER_WRITE]]
                    )
                answers += received[len(preamble) :]
        except TimeoutError:
            raise ProxyError(f"{self._socket_path}: no answer within {ANSWER_TIMEOUT_S:g} s") from None
        except OSError as error:
            raise ProxyError(f"{self._socket_path}: {error.strerror or error}") from None
        return answers

    async def _exchange(self, commands: Sequence[str]) -> list[str]:
        loop, received = asyncio.get_running_loop(), bytearray()
        await loop.sock_sendall(self._socket, "".join(f"{command}\n" for command in commands).encode())
        while received.count(PROMPT) < len(commands):
            if not (data := await loop.sock_recv(self._socket, READ_BYTES)):
                raise ProxyError(
                    f"{self._socket_path}: the connection ended before every command was answered"
                )
            received += data
        return [answer.decode(errors="replace").strip() for answer in received.split(PROMPT)[: len(commands)]]


@contextlib.asynccontextmanager
async def connected(socket_path: str) -> AsyncIterator[Connection]:
    """Yields a connection that is open while the block runs. Raises ProxyError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as stream:
        stream.setblocking(False)
        try:
            stream.connect(socket_path)
        except OSError as error:
            raise ProxyError(f"{socket_path}: {error.strerror or error}") from None
        yield Connection(socket_path, stream)


def socket_identity(socket_path: str) -> tuple[int, ...]:
    """Returns a value that differs for each HAProxy process, or () if the socket does not exist."""
    try:
        status = os.stat(socket_path)
    except OSError:
        return ()
    return (status.st_dev, status.st_ino, status.st_ctime_ns)
