"""Sends commands to HAProxy's runtime API on its stats socket, and reads the responses.

Connections are short-lived. After an HAProxy reload, a persistent connection would keep the old process alive
and continue to talk to it.
"""

import asyncio
import os
import socket
import time
from collections.abc import Sequence
from itertools import batched
from typing import Self

from kvstore.services.routing.proxy_updater import ProxyError

# HAProxy 2.4 and 2.5 add and delete servers only in experimental mode; later versions ignore the mode.
PREAMBLE = ("prompt", "experimental-mode on")
ANSWER_TIMEOUT_S = 5.0
READ_BYTES = 65536
COMMANDS_PER_WRITE = 100
PROMPT = b"\n> "
CLOSED_EARLY = "the connection closed before every command had a response"


class Connection:
    """A connection to one HAProxy process. Connecting to a Unix socket and writing to it do not wait for the event
    loop. The constructor and all methods except close() raise ProxyError."""

    def __init__(self, socket_path: str) -> None:
        self._socket_path = socket_path
        self._preamble: Sequence[str] = PREAMBLE  # sent with the first commands
        self._unsent = b""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.setblocking(False)
        try:
            self._socket.connect(socket_path)
        except OSError as error:
            raise self._failed(error) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    async def ask(self, commands: Sequence[str]) -> list[str]:
        """Sends the commands and returns one response for each."""
        answers: list[str] = []
        for batch in batched(commands, COMMANDS_PER_WRITE, strict=False):
            self.send(batch)
            answers += await self.receive(len(batch))
        return answers

    def ask_blocking(self, commands: Sequence[str], timeout_s: float) -> list[str]:
        """Like ask(), for a few short commands, but blocks the event loop for up to `timeout_s` seconds."""
        self.send(commands)
        deadline, received = time.monotonic() + timeout_s, bytearray()
        preamble_count, self._preamble = len(self._preamble), ()
        try:
            while received.count(PROMPT) < preamble_count + len(commands):
                self._socket.settimeout(max(0.0, deadline - time.monotonic()))
                if not (data := self._socket.recv(READ_BYTES)):
                    raise OSError(CLOSED_EARLY)
                received += data
            self._socket.setblocking(False)
        except OSError as error:
            raise self._failed(error) from None
        return _split(received)[preamble_count:][: len(commands)]

    def send(self, commands: Sequence[str]) -> None:
        """Sends up to COMMANDS_PER_WRITE commands. Call receive() next."""
        text = "".join(f"{command}\n" for command in (*self._preamble, *commands)).encode()
        try:
            self._unsent = text[self._socket.send(text) :]
        except OSError as error:
            raise self._failed(error) from None

    async def receive(self, count: int) -> list[str]:
        """Returns the responses to the `count` commands that send() has sent."""
        loop, received = asyncio.get_running_loop(), bytearray()
        preamble_count, self._preamble = len(self._preamble), ()
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                if self._unsent:
                    await loop.sock_sendall(self._socket, self._unsent)
                while received.count(PROMPT) < preamble_count + count:
                    if not (data := await loop.sock_recv(self._socket, READ_BYTES)):
                        raise OSError(CLOSED_EARLY)
                    received += data
        except TimeoutError:
            raise self._failed(OSError(f"no response within {ANSWER_TIMEOUT_S:g} s")) from None
        except OSError as error:
            raise self._failed(error) from None
        return _split(received)[preamble_count:][:count]

    def _failed(self, error: OSError) -> ProxyError:
        self.close()
        return ProxyError(f"{self._socket_path}: {error.strerror or error}")


def _split(received: bytearray) -> list[str]:
    return [answer.decode(errors="replace").strip() for answer in received.split(PROMPT)]


async def ask(socket_path: str, commands: Sequence[str]) -> list[str]:
    """Sends the commands on a new connection, and returns one response for each. Raises ProxyError."""
    with Connection(socket_path) as haproxy:
        return await haproxy.ask(commands)


def socket_identity(socket_path: str) -> tuple[int, ...]:
    """Returns a value that differs for each HAProxy process, or () if the socket does not exist."""
    try:
        status = os.stat(socket_path)
    except OSError:
        return ()
    return (status.st_dev, status.st_ino, status.st_ctime_ns)
