"""Accepts TLS connections: does the handshake and checks the client's certificate, before the protocol gets any data.

A handshake takes a millisecond of cryptography. A dedicated thread performs all handshakes, and OpenSSL
releases the GIL while it works, so even a thousand clients that connect simultaneously do not block the event loop. In
contrast, asyncio's TLS performs handshakes on the loop, keeps any number of them open for a minute, and drops the alert
that would tell a client why it was rejected.

The thread takes the newest step first, and skips closed connections. In the order of arrival, a backlog as long as the
clients' dial timeout would never end, because each step would be computed for a client that has already dialed again.
An older step waits only for as long as steps arrive faster than the thread computes them.

A handshake that takes longer than `handshake_timeout_s` is aborted. If `half_open_max` unfinished (half-open)
handshakes are waiting for their clients, the oldest of them is aborted, because legitimate clients need only a few
round trips. Handshakes that are waiting for the thread do not count, because otherwise no handshake would complete when
thousands of clients connect simultaneously.
"""

import asyncio
import contextlib
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import cast
from weakref import WeakKeyDictionary

lazy from dns import exception, resolver

from kvstore import log
from kvstore.shared.token_bucket import TokenBucket
from kvstore.transport.tls import certificates
from kvstore.transport.tls.contexts import refusal
from kvstore.transport.tls.rejection import Rejection
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.tls.step_queue import StepQueue
from kvstore.transport.tls.stream import STATE_BYTES, TlsStream
from kvstore.transport.tls.verification import take_rejected_name
from kvstore.transport.wire.accounts import Account
from kvstore.transport.wire.client_memory import ClientMemory

HANDSHAKE_TIMEOUT_S = 10.0
HALF_OPEN_MAX = 512
HALF_OPEN_BACKLOG_FACTOR = 8
"""The factor by which open handshakes may exceed `half_open_max` while they are waiting for the thread."""
HANDSHAKE_BYTES_MAX = 256 << 10
"""The input limit during a handshake. OpenSSL accepts 100 KiB of certificates, and the first request may follow."""
LINGER_S = 2.0
"""The seconds that a rejected client has to read the alert, which is enough for a round trip and a retransmission."""
NAMES_TIMEOUT_S = 5.0
"""The time limit in seconds for the DNS lookups that compare a peer's address with the names in its certificate."""
_HANDSHAKE_RECORD = b"\x16"  # RFC 8446, 5.1; neither HTTP/2 nor HTTP/1.1 begins with it
REFUSALS_LOGGED_PER_S, REFUSALS_LOGGED_BURST = 1.0, 20.0

InnerProtocolFactory = Callable[[str], asyncio.Protocol]
"""Creates the protocol that runs inside TLS, given the common name of the client's certificate."""


class Refused(Exception):
    """A connection is rejected. The message gives the reason in one line."""


class TlsAcceptor:
    """Accepts connections of clients, or of peers. add_tls() wraps a server's protocol factory; close() aborts open
    handshakes."""

    def __init__(
        self,
        reloader: CertificateReloader,
        *,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        half_open_max: int = HALF_OPEN_MAX,
    ) -> None:
        self.reloader = reloader
        self.memory = ClientMemory()  # a member replaces it with the one that has its limit
        self.on_accepted: Callable[[float], None] = lambda backlog_s: None
        """Is called for each accepted connection, with the seconds for which another handshake has been waiting."""
        self.handshake_timeout_s = handshake_timeout_s
        self.half_open_max = half_open_max
        self.half_open: OrderedDict[Handshake, None] = OrderedDict()
        self.accepted: WeakKeyDictionary[TlsStream, certificates.CertificateIdentity] = WeakKeyDictionary()
        self.tasks: set[asyncio.Task[None]] = set()
        self.computing_count = 0  # the half-open handshakes that wait for the thread
        self.pool = ThreadPoolExecutor(1, thread_name_prefix=f"tls-{reloader.settings.side}")
        self.steps = StepQueue(self.pool)
        self._log_limit = TokenBucket(per_s=REFUSALS_LOGGED_PER_S, burst=REFUSALS_LOGGED_BURST, now=0.0)
        self._refusals_not_logged = 0  # since the last logged rejection

    def add_tls(
        self, inner: InnerProtocolFactory, *, optional: bool = False
    ) -> Callable[[], asyncio.Protocol]:
        """Returns a protocol factory for a server. `inner(common_name)` creates the protocol of an accepted connection.

        As in etcd, `common_name` is the verified certificate's CN with --client-cert-auth, and "" otherwise. With
        `optional`, clients may also connect without TLS."""
        return lambda: Handshake(self, inner, is_optional=optional)

    def revoke(self, revocations: Mapping[str, int]) -> None:
        """Rejects the certificates that are revoked from now on, and aborts their open connections. `revocations`
        replaces all earlier revocations. It maps each holder (clients/USER or members/NAME) to a Unix time: the
        holder's certificates whose validity begins at or before that time are revoked."""
        self.reloader.revocations = revocations
        closed = [
            (stream, issued.holder)
            for stream, issued in self.accepted.items()
            if issued.refusal(revocations) and not stream.is_closing()
        ]
        for stream, _ in closed:
            stream.abort()
        if closed:
            holders = sorted({holder for _, holder in closed})
            log.info("closed connections with revoked certificates", count=len(closed), holders=holders)

    def add(self, handshake: Handshake) -> None:
        oldest = None
        if len(self.half_open) - self.computing_count >= self.half_open_max:
            oldest = next((other for other in self.half_open if not other.is_computing), None)
        elif len(self.half_open) >= self.half_open_max * HALF_OPEN_BACKLOG_FACTOR:
            oldest = next(iter(self.half_open))
        if oldest is not None:
            oldest.refuse("too many concurrent handshakes, and this one was the oldest")
        self.half_open[handshake] = None

    def remove(self, handshake: Handshake) -> None:
        self.half_open.pop(handshake, None)

    def log_refusal(self, address: str, reason: str) -> None:
        """Logs a rejected connection. The rate is limited, because any client can cause these lines."""
        if not self._log_limit.take(asyncio.get_running_loop().time()):
            self._refusals_not_logged += 1
            return
        extra = {"rejections_left_out": self._refusals_not_logged} if self._refusals_not_logged else {}
        self._refusals_not_logged = 0
        side = self.reloader.settings.side
        log.warn(f"rejected connection on {side} endpoint", remote_addr=address, error=reason, **extra)

    async def close(self) -> None:
        for handshake in list(self.half_open):
            handshake.drop()
        for task in list(self.tasks):
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.pool.shutdown(wait=False, cancel_futures=True)


class Handshake(asyncio.Protocol):
    """The protocol of a connection during its TLS handshake and certificate checks."""

    def __init__(
        self, acceptor: TlsAcceptor, inner: InnerProtocolFactory, *, is_optional: bool = False
    ) -> None:
        self._acceptor = acceptor
        self._make_protocol = inner
        self._is_optional = is_optional
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._ssl: ssl.SSLObject | None = None
        self._revoked: frozenset[int] = frozenset()
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._received: list[bytes] = []
        self._received_bytes = 0
        self._pending_step: asyncio.Future[bool] | None = None
        self._is_done = False
        self._has_responded = False
        self._is_lingering = False
        self._address = ""
        self._account = Account(acceptor.memory.accounts, self)

    @property
    def is_computing(self) -> bool:
        """Whether the thread may be using the SSL object, which the event loop must then not touch."""
        return self._pending_step is not None

    # From the socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = stream = cast(asyncio.Transport, transport)  # uvloop's transport is compatible
        peer = stream.get_extra_info("peername")
        self._address = peer[0] if isinstance(peer, tuple) else ""
        sock = stream.get_extra_info("socket")
        if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
            with contextlib.suppress(OSError):  # macOS fails if the client has already reset the connection
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._timer = self._loop.call_later(self._acceptor.handshake_timeout_s, self._time_out)
        self._acceptor.add(self)
        self.report_memory()

    def data_received(self, data: bytes) -> None:
        if self._is_optional and not self._received_bytes and not data.startswith(_HANDSHAKE_RECORD):
            self._continue_without_tls(data)
            return
        self._received.append(data)
        self._received_bytes += len(data)
        self.report_memory()
        if self._account.is_aborted:
            return
        if self._received_bytes > HANDSHAKE_BYTES_MAX:
            assert self._transport is not None, "data without a connection"
            self._transport.pause_reading()  # no valid handshake is this long
            if not (self.is_computing or self._is_done):
                self.refuse(f"no handshake within {HANDSHAKE_BYTES_MAX} bytes")
                return
        if not (self.is_computing or self._is_done):
            self._step()

    def _continue_without_tls(self, data: bytes) -> None:
        assert self._transport is not None, "data without a connection"
        self._end()
        protocol = self._make_protocol("")
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(data)

    def eof_received(self) -> bool:
        if not self._is_done:
            log.debug("a connection ended before its handshake", remote_addr=self._address)
            self.refuse("")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._end()

    # Memory (accounts.Holder)

    def report_memory(self) -> None:
        self._account.set_resident(STATE_BYTES if self._received_bytes else 0)
        self._account.record(self._received_bytes, 0, self._received_bytes)

    def drop_caches(self) -> None: ...

    def send_queue(self) -> tuple[int, float]:
        return 0, 0.0

    def discard(self) -> None:
        self.drop()

    # The handshake

    def _step(self) -> None:
        data, self._received = b"".join(self._received), []
        self._acceptor.computing_count += 1
        self._pending_step = self._acceptor.steps.submit(partial(self._advance, data))
        self._pending_step.add_done_callback(self._on_step_done)

    def _advance(self, data: bytes) -> bool:
        """Runs on the thread. Returns whether the handshake is complete. Leaves data to send in _outgoing."""
        if self._ssl is None:
            material = self._acceptor.reloader.current()
            assert material.server is not None, "an acceptor without a certificate"
            self._ssl = material.server.wrap_bio(self._incoming, self._outgoing, server_side=True)
            self._revoked = material.revoked
        self._incoming.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLCertVerificationError as error:
            name = take_rejected_name()
            raise Refused(explain(error) + (f' (common name "{name}")' if name else "")) from None
        self._check_certificate()
        return True

    def _check_certificate(self) -> None:
        """Runs on the thread too, because parsing certificates takes long. Raises Refused."""
        assert self._ssl is not None, "the handshake has begun"
        if reason := refusal(self._acceptor.reloader.settings, self._ssl, self._revoked):
            raise Refused(reason)

    def _on_step_done(self, step: asyncio.Future[bool]) -> None:
        self._acceptor.computing_count -= 1
        self._pending_step = None
        if self._transport is None or self._transport.is_closing() or step.cancelled():
            if not step.cancelled():
                step.exception()  # marks it as retrieved; the connection was closed during the step
            return
        is_tls_client = self._has_responded  # an earlier step accepted its ClientHello
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())
            self._has_responded = True
        error = step.exception()
        if isinstance(error, Refused | OSError):  # SSLError is an OSError
            if is_tls_client:
                self._refuse_and_linger(explain(error))
            else:
                self.refuse(explain(error))
        elif error is not None:
            self.drop()
            raise error
        elif step.result():
            self._check_address()
        elif self._received_bytes > HANDSHAKE_BYTES_MAX:
            self.refuse(f"no handshake within {HANDSHAKE_BYTES_MAX} bytes")
        elif self._received:
            self._step()

    def _check_address(self) -> None:
        """Accepts or rejects the connection, depending on whether the certificate may be used from its address. DNS
        lookups are needed only if the certificate has DNS names."""
        assert self._ssl is not None and self._transport is not None, "the handshake is complete"
        self._is_done = True
        certificate = self._ssl.getpeercert()
        if not certificate or not self._acceptor.reloader.settings.checks_address or not self._address:
            self._accept()
            return
        reason = certificates.address_refusal(certificate, self._address)
        if reason:
            self.refuse(reason)
        elif reason is not None:  # "" means that the address is allowed
            self._accept()
        else:  # None means that DNS lookups must decide
            self._transport.pause_reading()
            task = self._loop.create_task(self._check_names(certificate))
            self._acceptor.tasks.add(task)
            task.add_done_callback(self._acceptor.tasks.discard)

    async def _check_names(self, certificate: certificates.Certificate) -> None:
        reason = "the DNS lookup timed out"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(NAMES_TIMEOUT_S):
                reason = await certificates.name_refusal(
                    certificate, self._address, names_of=_names_of, addresses_of=_addresses_of
                )
        if reason:
            self.refuse(reason)
        elif self._transport is not None and not self._transport.is_closing():
            self._accept()

    # The end of the handshake

    def _accept(self) -> None:
        transport, ssl_object = self._transport, self._ssl
        assert transport is not None and ssl_object is not None, "accepted without a connection"
        self._end()
        reloader, certificate = self._acceptor.reloader, ssl_object.getpeercert() or {}
        issued = certificates.issued(certificate)
        # This check runs on the loop, so no revocation can arrive before the stream is added to `accepted`, where
        # revoke() finds it.
        reason = issued.refusal(reloader.revocations)
        # A revoked peer is disconnected. A revoked client is told the reason in its own protocol, by Rejection.
        if reason and reloader.settings.side == "peer":
            self.refuse(reason)
            return
        name = certificates.common_name(certificate) if reloader.settings.client_cert_auth else ""
        stream = TlsStream(transport, ssl_object, self._incoming, self._outgoing)
        for data in self._received:
            self._incoming.write(data)
        self._received = []
        if reason:
            self._acceptor.log_refusal(self._address, reason)
        else:
            self._acceptor.on_accepted(self._acceptor.steps.longest_wait_s)
            if issued.holder:
                self._acceptor.accepted[stream] = issued
        stream.attach(Rejection(reason) if reason else self._make_protocol(name))

    def refuse(self, reason: str) -> None:
        """Closes the connection after sending pending data. `reason` is logged unless it is empty."""
        if self._transport is None:
            return
        if reason and not self._is_lingering:
            self._acceptor.log_refusal(self._address, reason)
        self._end()
        self._transport.close()

    def _refuse_and_linger(self, reason: str) -> None:
        """Logs `reason`, stops sending, and ignores input until the client closes the connection or LINGER_S passes.

        With TLS 1.3, a client sends its request before it learns that its certificate is rejected. A closed socket
        would respond with a reset, and the client would report a network error instead of the alert. The connection
        still counts as half-open, so the limits of handshakes apply to it."""
        assert self._transport is not None and self._timer is not None, "the handshake is in progress"
        self._acceptor.log_refusal(self._address, reason)
        self._is_done = self._is_lingering = True
        self._timer.cancel()
        self._timer = self._loop.call_later(LINGER_S, self.drop)
        with contextlib.suppress(OSError):  # the client may have reset the connection
            self._transport.write_eof()

    def drop(self) -> None:
        """Aborts the connection without sending pending data or logging."""
        self._end()
        if self._transport is not None:
            self._transport.abort()

    def _time_out(self) -> None:
        if self._transport is not None:
            self._acceptor.log_refusal(
                self._address, f"no handshake within {self._acceptor.handshake_timeout_s:g} s"
            )
            self.drop()

    def _end(self) -> None:
        self._acceptor.remove(self)
        self._account.close()
        if self._pending_step is not None:
            self._pending_step.cancel()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


_REASONS = {
    "WRONG_VERSION_NUMBER": "tls: first record does not look like a TLS handshake",
    "HTTP_REQUEST": "client sent an HTTP request to an HTTPS server",
    "HTTPS_PROXY_REQUEST": "client sent an HTTP request to an HTTPS server",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "tls: client didn't provide a certificate",
    "UNSUPPORTED_PROTOCOL": "tls: client offered only unsupported versions",
    "NO_SHARED_CIPHER": "tls: no cipher suite supported by both client and server",
}


def explain(error: BaseException) -> str:
    """Returns a line for the log. Go's wording is used where it exists, because operators search for it."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"tls: failed to verify certificate: {error.verify_message}"
    if isinstance(error, ssl.SSLError) and error.reason:
        reason = str(error.reason)
        if "_ALERT_" in reason:
            return "remote error: tls: " + reason.partition("_ALERT_")[2].replace("_", " ").lower()
        return _REASONS.get(reason, "tls: " + reason.replace("_", " ").lower())
    return str(error) or type(error).__name__


async def _names_of(address: str) -> list[str]:
    """Returns the names of an address from the hosts file and all PTR records. getnameinfo() returns only one."""
    loop, names = asyncio.get_running_loop(), list[str]()
    with contextlib.suppress(OSError):
        names.append((await loop.getnameinfo((address, 0), socket.NI_NAMEREQD))[0])
    return names + await loop.run_in_executor(None, _ptr_records, address)


def _ptr_records(address: str) -> list[str]:
    try:
        return [str(record.target) for record in resolver.resolve_address(address, lifetime=NAMES_TIMEOUT_S)]
    except exception.DNSException:
        return []


async def _addresses_of(name: str) -> list[str]:
    infos = await asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
    return [str(socket_address[0]) for *_, socket_address in infos]
