"""A client's connection over TLS.

The event loop's TLS transport hides a connection until its handshake is complete, so the proxy's limits would not apply
during handshakes. That transport also allocates 256 KiB for each connection. This class encrypts above a plain
transport instead, and allocates nothing for TLS until the client sends its first bytes.
"""

import contextlib
import ssl
from typing import TYPE_CHECKING, Final

from kvstore.services.certificates.context import continue_handshake
from kvstore.services.proxy.client import KEEPALIVE_S, LINGERING_S, ClientConnection
from kvstore.services.proxy.clients import Client
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.headers import Peer, error_response
from kvstore.services.proxy.messages import Request
from kvstore.services.proxy.proxy import BuiltinProxy

if TYPE_CHECKING:
    from kvstore.services.proxy.http2.session import Http2Session

HANDSHAKE_S: Final = 60.0  # counted from accept(), as in nginx; a burst of clients must not time out
MAX_HANDSHAKE_BYTES: Final = 64 * 1024  # limit for the client's side; a browser sends about 2 KiB
HANDSHAKE_BYTES: Final = 64 * 1024  # estimated memory of OpenSSL's state and buffers during a handshake
SESSION_BYTES: Final = 16 * 1024  # the same afterward, without the buffers
RECORD_BYTES: Final = 16 * 1024
"""The most plaintext in a TLS record. Input passes through OpenSSL in parts of this size, because a MemoryBIO never
shrinks."""
WRITE_BYTES: Final = 256 * 1024  # the most plaintext per call of OpenSSL, which limits the size of _OUTGOING
_OUTGOING: Final = ssl.MemoryBIO()
"""The output of all sessions. A session calls _clear_output() before it calls OpenSSL, and sends the output afterward
without yielding to the event loop, even if the call fails."""


def _clear_output() -> None:
    """Discards what another session has left behind, for example because no memory was left to read it."""
    while _OUTGOING.pending:
        _OUTGOING.read(RECORD_BYTES)


class Session:
    """OpenSSL's state for one connection."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, _OUTGOING, server_side=True)


class TlsConnection(ClientConnection):
    """Decrypts what it receives and encrypts what it writes. A half-close counts as a disconnect."""

    def __init__(self, proxy: BuiltinProxy, max_header_bytes: int, context: ssl.SSLContext) -> None:
        super().__init__(proxy, max_header_bytes)
        self.scheme = b"https"
        self.head_timeout_s = HANDSHAKE_S
        self._context = context
        self._session: Session | None = None  # None before the first bytes and after the last write
        self._is_established = False
        self._input_bytes = 0
        self._is_plain_http = False
        self._http2: Http2Session | None = None

    def data_received(self, data: bytes) -> None:
        session = self._session
        if session is None:
            # Either the TLS session has ended, and _linger() discards further input, or it cannot begin yet.
            if self._is_established or self.awaits_proxy_header:
                super().data_received(data)
                return
            # A method begins with a letter, and a TLS record with a control character.
            if self._is_plain_http or data[:1].isupper():
                self._reject_plain_http()
                return
            session = self._session = Session(self._context)
        parts: list[bytes] = []
        is_open = True
        _clear_output()
        try:
            for start in range(0, len(data), RECORD_BYTES):
                is_open = is_open and self._decrypt(session, data[start : start + RECORD_BYTES], parts)
        except ssl.SSLError:
            is_open = False
        finally:
            self._send_pending()  # handshake messages, or the alert that explains an error
        if parts:
            super().data_received(b"".join(parts))
        if not is_open:
            self.eof_received()
            self.close(HANDSHAKE_S)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._session = None
        self._close_http2()

    def write(self, data: bytes | bytearray) -> None:
        session = self._session
        if session is None or not data or self.transport.is_closing():
            return
        view = memoryview(data)
        _clear_output()
        for start in range(0, len(data), WRITE_BYTES):
            try:
                session.tls.write(view[start : start + WRITE_BYTES])
            finally:
                self._send_pending()

    def write_eof(self) -> None:
        self._end_session()
        super().write_eof()

    def close(self, timeout_s: float) -> None:
        self._close_http2()
        self._end_session()
        super().close(timeout_s)

    def memory_bytes(self) -> int:
        http2_bytes = 0 if self._http2 is None else self._http2.memory_bytes()
        return super().memory_bytes() + self._session_bytes() + http2_bytes

    def _session_bytes(self) -> int:
        if self._session is None:
            return 0
        if not self._is_established:
            return HANDSHAKE_BYTES
        # A MemoryBIO grows to 4/3 of its largest content, and OpenSSL keeps a buffer for an incomplete record.
        # The totals overstate both after many small messages, so the estimate is capped.
        buffer_bytes = 2 * min(self._input_bytes, RECORD_BYTES)
        return min(SESSION_BYTES + buffer_bytes, HANDSHAKE_BYTES)

    def idle_s(self, now: float) -> float:
        is_idle = self._is_established and (self._http2 is None or self._http2.is_idle())
        return super().idle_s(now) if is_idle else 0.0

    def is_delivering(self) -> bool:
        return super().is_delivering() or (self._http2 is not None and self._http2.is_delivering())

    def streams(self) -> list[Connection]:
        return [] if self._http2 is None else list(self._http2.streams.values())

    def retire(self) -> None:
        if self._http2 is not None:
            self._http2.retire()

    async def _serve(self, client: Client, peer: Peer) -> bool:
        self.set_timeout(self.head_timeout_s)
        if not self.buffer:
            await self.receive()  # The first plaintext follows the handshake.
        if self._session is None:
            return True
        if self._session.tls.selected_alpn_protocol() != "h2":
            return await self._serve_http1(client, peer)
        await self._start_http2(client, peer).run()
        return True

    def _start_http2(self, client: Client, peer: Peer) -> Http2Session:
        # The library takes memory, and may be missing if HTTP/2 is not offered.
        from kvstore.services.proxy.http2.session import Http2Session

        self._http2 = Http2Session(self, self._proxy, client, peer, self._max_header_bytes)
        return self._http2

    def _close_http2(self) -> None:
        http2, self._http2 = self._http2, None
        if http2 is not None:
            http2.close()

    def _reject_plain_http(self) -> None:
        """Responds once, without encryption. All input is discarded."""
        if not self._is_plain_http:
            self._is_plain_http = True
            text = "this port expects HTTPS, but the request is plain HTTP; use an https:// URL"
            self.send([error_response(Request(self), 400, text, keeps_alive=False)])
            self.write_eof()
            self.head_timeout_s = LINGERING_S
            self.set_timeout(LINGERING_S)

    def _decrypt(self, session: Session, data: bytes, parts: list[bytes]) -> bool:
        """Appends the plaintext to `parts`, and returns whether the connection stays open. Raises ssl.SSLError."""
        session.incoming.write(data)
        self._input_bytes += len(data)
        try:
            if not self._is_established:
                continue_handshake(session.tls)
                self._is_established = True
                self.head_timeout_s = KEEPALIVE_S
                self.set_timeout(KEEPALIVE_S)
            while session.incoming.pending:
                part = session.tls.read(RECORD_BYTES)
                if not part:  # close_notify
                    return False
                parts.append(part)
        except ssl.SSLWantReadError:
            return self._is_established or self._input_bytes <= MAX_HANDSHAKE_BYTES
        return True

    def _send_pending(self) -> None:
        if records := _OUTGOING.read():
            self.send([records])

    def _end_session(self) -> None:
        """Sends close_notify, which tells the client that nothing was truncated. The client's reply is not needed."""
        session, self._session = self._session, None
        if session is not None and self._is_established:
            _clear_output()
            try:
                with contextlib.suppress(ssl.SSLError):  # OpenSSL wants to read the reply
                    session.tls.unwrap()
            finally:
                self._send_pending()
