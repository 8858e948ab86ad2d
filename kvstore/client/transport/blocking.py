"""Makes unary RPCs on a blocking socket, for a process that would spend most of its life importing asyncio."""

import socket
import time
lazy import ssl
lazy import threading

from kvstore.client.endpoints import Endpoint
from kvstore.client.rpc.calls import UnaryResponse
from kvstore.client.transport.heads import Heads, Metadata
from kvstore.client.transport.http2 import Http2
from kvstore.client.transport.replies import Ending
from kvstore.transport.wire.frames import ConnectionFault
lazy from kvstore.client.transport.connection import HUNG_UP, words

_READ_BYTES = 1 << 18


class BlockingConnection:
    """One TCP connection, which makes one RPC at a time. Deadlines are values of time.monotonic()."""

    def __init__(
        self, endpoint: Endpoint, context: ssl.SSLContext | None, max_message_bytes: int, timeout_s: float
    ) -> None:
        """Connects, and waits for the server's settings. `context` enables TLS. `timeout_s` limits each step: the name
        lookup, the TCP and TLS handshakes, and the settings. Raises OSError, ValueError and ConnectionFault."""
        self._http2, self._heads = Http2(max_message_bytes), Heads(endpoint, secure=context is not None)
        self._socket = _connect(endpoint, timeout_s)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if context is not None:
                name = endpoint.server_name.encode("ascii")  # For text, ssl would import the IDNA codec.
                self._socket = context.wrap_socket(self._socket, server_hostname=name)
            deadline = time.monotonic() + timeout_s
            while not self._http2.is_ready:
                self._send(deadline)
                self._receive(deadline)
            if self._http2.is_draining:
                raise ConnectionError(self._http2.goaway_text)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def unary(
        self, path: str, metadata: Metadata, message: bytes, deadline: float, keepalive: tuple[float, float]
    ) -> tuple[Ending, bytes]:
        """Makes a unary RPC, and returns its final status and, if the status is OK, the response. `keepalive` is the
        seconds of silence before a ping, and the seconds within which the server must then respond."""
        http2, response, left_s = self._http2, UnaryResponse(), deadline - time.monotonic()
        if http2.is_draining:
            return Ending.unsent(http2.goaway_text or HUNG_UP), b""
        if left_s <= 0:
            return Ending.too_late(), b""
        block = self._heads.block(path, metadata, left_s)
        http2.open(block, response, message=message, ends=True, deadline=deadline)
        while response.ending is None:
            try:
                self._exchange(deadline, *keepalive)
            except ConnectionFault as fault:
                http2.fail(fault)
            except OSError as error:
                if isinstance(error, TimeoutError) and not error.errno:  # not the kernel's timeout
                    http2.expire(deadline)
                http2.lost(words(error))
        return response.result(response.ending)

    def _exchange(self, deadline: float, ping_after_s: float, answer_within_s: float) -> None:
        """Sends the pending output, and processes the next input. Raises OSError and ConnectionFault."""
        for silence_s in (ping_after_s, answer_within_s):
            self._send(deadline)
            limit = min(deadline, time.monotonic() + silence_s)
            try:
                return self._receive(limit)
            except TimeoutError:
                if limit == deadline:
                    raise
            self._http2.ping(bytes(8))
        raise ConnectionError(f"no response to a keepalive ping within {answer_within_s:.3g} s")

    def _send(self, deadline: float) -> None:
        if output := self._http2.output:
            self._limit(deadline)
            self._socket.sendall(b"".join(output))
            output.clear()

    def _receive(self, deadline: float) -> None:
        self._limit(deadline)
        if not (data := self._socket.recv(_READ_BYTES)):
            raise ConnectionError(HUNG_UP)
        self._http2.receive(data)

    def _limit(self, deadline: float) -> None:
        if (left_s := deadline - time.monotonic()) <= 0:
            raise TimeoutError
        self._socket.settimeout(min(left_s, 86_400 * 20))  # poll() takes at most 2**31 milliseconds.


def _connect(endpoint: Endpoint, timeout_s: float) -> socket.socket:
    """Returns a socket that is connected to the first address that accepts it. Raises OSError and ValueError."""
    failure = OSError(f"no address for {endpoint.host!r}")
    for family, address in _addresses(endpoint.host, endpoint.port, timeout_s):
        sock = None
        try:
            sock = socket.socket(family, socket.SOCK_STREAM)
            sock.settimeout(timeout_s)
            sock.connect(address)
            return sock
        except BaseException as error:
            if sock is not None:
                sock.close()
            if not isinstance(error, OSError):
                raise
            failure = error
    raise failure


def _addresses(host: str, port: int, timeout_s: float) -> list[tuple[int, tuple[object, ...]]]:
    """Returns the family and the socket address of each address of a host, or nothing if the lookup fails or takes
    longer than `timeout_s`. Raises ValueError for a name that is not ASCII."""
    name = host.encode("ascii")  # For text, getaddrinfo() would import the IDNA codec.
    found: list[tuple[int, tuple[object, ...]]] = []

    def look_up(flags: int = 0) -> None:
        try:
            results = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=flags)
        except OSError:
            return
        found.extend([(family, address) for family, _, _, _, address in results])

    look_up(socket.AI_NUMERICHOST)
    if not found:  # A lookup cannot be interrupted, so it gets a thread that can be left behind.
        thread = threading.Thread(target=look_up, name="kvstore lookup", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # The process may not have more threads.
            return []
        thread.join(timeout_s)
    return found[:]
