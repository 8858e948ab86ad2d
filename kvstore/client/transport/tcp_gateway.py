"""A TCP proxy to any member that accepts connections. It copies bytes, so TLS stays end to end."""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from socket import socket as Socket

from kvstore import log
from kvstore.client.transport.liveness import Liveness, keep_alive

CONNECT_TIMEOUT_S = 5.0
_READ_BYTES = 1 << 16


class Gateway:
    """Forwards each client connection to a randomly chosen member."""

    def __init__(self, endpoints: Sequence[tuple[str, int]], retry_delay_s: float) -> None:
        self._endpoints = list(endpoints)
        self._retry_delay_s = retry_delay_s
        self._retry_at: dict[tuple[str, int], float] = {}  # for endpoints that failed

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serves one client until its connection ends."""
        try:
            member = await self.connect()
            if member is None:
                log.error(
                    "no member accepts connections",
                    endpoints=[address_text(endpoint) for endpoint in self._endpoints],
                )
                return
            member_reader, member_writer = member
            with (
                contextlib.closing(End(member_writer)) as to_member,
                contextlib.closing(End(writer)) as to_client,
            ):
                await asyncio.gather(_forward(reader, to_member), _forward(member_reader, to_client))
        finally:
            writer.close()

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        """Connects to a random endpoint. Those that failed recently are tried last."""
        now = asyncio.get_running_loop().time()
        shuffled = random.sample(self._endpoints, len(self._endpoints))
        for endpoint in sorted(shuffled, key=lambda endpoint: self._retry_at.get(endpoint, 0.0) > now):
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    return await asyncio.open_connection(*endpoint)
            except (OSError, TimeoutError) as error:
                log.warn(
                    "cannot reach a member", endpoint=address_text(endpoint), error=str(error) or "timeout"
                )
                self._retry_at[endpoint] = now + self._retry_delay_s
        return None


class End:
    """One side of a proxied connection. It is aborted if the network drops it, so that the client can fail over."""

    is_busy = True  # for Liveness; the proxy cannot see whether RPCs are pending

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        if (sock := self.socket) is not None:
            keep_alive(sock)
        self.liveness = Liveness(asyncio.get_running_loop(), self, ping_after_s=0, answer_within_s=0)

    @property
    def socket(self) -> Socket | None:
        """The connection's socket, or None once it is closing: uvloop raises ValueError for a closed socket."""
        return None if self.writer.is_closing() else self.writer.get_extra_info("socket")

    def close(self) -> None:
        self.liveness.end()
        self.writer.close()

    def ping(self) -> None:
        """Does nothing, because a proxy must not inject frames into a client's connection."""

    def abort(self, why: str) -> None:
        log.warn(
            "a connection is lost", address=address_text(self.writer.get_extra_info("peername")), error=why
        )
        self.writer.transport.abort()


async def _forward(reader: asyncio.StreamReader, end: End) -> None:
    """Copies data in one direction, and passes the end of the stream on to the other side."""
    writer = end.writer
    with contextlib.suppress(OSError):
        while data := await reader.read(_READ_BYTES):
            writer.write(data)
            end.liveness.sent()
            await writer.drain()
        if writer.can_write_eof():
            writer.write_eof()
            return
    writer.close()


def address_text(endpoint: tuple[str, int]) -> str:
    return "{}:{}".format(*endpoint)
