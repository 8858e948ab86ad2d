"""A web server that answers with its name, and reports READY=1 and STOPPING=1 on command.

    python -m benchmarks.cases.routed.container NAME PORT CONTROL [--later]

CONTROL is the path of a Unix socket for commands. Each is a line, and is answered with a line:

    ready, stopping   notifies NOTIFY_SOCKET; answers with the time just before
    last              answers "TIME COUNT": the last request, and the number of requests
    listen, close     starts and stops accepting connections; answers with the time

Times are nanoseconds of the monotonic clock, which all processes of a machine share. With --later the server does not
listen until it is told to. It then replaces a killed container at the same address, and counts the requests that
still arrive there.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from typing import cast

import uvloop

ANSWER_DELAY_S = 0.02  # so that the benchmark does not handle the answer while the round is being measured


class Server:
    def __init__(self, name: str, port: int) -> None:
        self._port = port
        body = f"{name}\n".encode()
        self._answer = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        self._listening: asyncio.Server | None = None
        self._connections: set[asyncio.Transport] = set()
        self.last_ns = 0
        self.count = 0
        self._notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    async def listen(self) -> None:
        # The replacement uses the same address.
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind(("127.0.0.1", self._port))
        loop = asyncio.get_running_loop()
        self._listening = await loop.create_server(lambda: Http(self), sock=sock, backlog=1024)

    def close(self) -> None:
        if self._listening is not None:
            self._listening.close()
            self._listening = None
        for transport in list(self._connections):
            transport.abort()

    def say(self, word: str) -> int:
        at = time.monotonic_ns()
        self._notify.sendto(word.encode(), os.environ["NOTIFY_SOCKET"])
        return at

    async def obey(self, word: str) -> str:
        match word:
            case "ready":
                return str(self.say("READY=1"))
            case "stopping":
                return str(self.say("STOPPING=1"))
            case "last":
                return f"{self.last_ns} {self.count}"
            case "listen":
                await self.listen()
            case "close":
                self.close()
        return str(time.monotonic_ns())

    async def control(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async for line in reader:
            answer = await self.obey(line.decode().strip())
            await asyncio.sleep(ANSWER_DELAY_S)
            writer.write(answer.encode() + b"\n")
        writer.close()


class Http(asyncio.Protocol):
    """Answers requests without bodies."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._server._connections.add(self._transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._server._connections.discard(self._transport)

    def data_received(self, data: bytes) -> None:
        server = self._server
        data = self._rest + data
        count = data.count(b"\r\n\r\n")
        self._rest = data.rpartition(b"\r\n\r\n")[2]
        if count:
            server.last_ns = time.monotonic_ns()
            server.count += count
            self._transport.write(server._answer * count)


async def main(server: Server, control: str, *, later: bool) -> None:
    if not later:
        await server.listen()
    async with await asyncio.start_unix_server(server.control, control) as controlled:
        await controlled.serve_forever()


if __name__ == "__main__":
    uvloop.run(main(Server(sys.argv[1], int(sys.argv[2])), sys.argv[3], later="--later" in sys.argv))
