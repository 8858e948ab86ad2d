"""Establishes one connection (the socket, optional TLS and the server's HTTP/2 settings), or diagnoses the failure."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import cast

from kvstore.client.endpoints import Endpoint
from kvstore.client.threads.event_loop import look_up
from kvstore.client.tls import Tls, alert
from kvstore.client.transport.connection import HUNG_UP, Address, Connection, words
from kvstore.client.transport.liveness import keep_alive
from kvstore.shared.system.retransmission import retransmit_evenly
from kvstore.transport.wire.frames import PREFACE

PROBE_TIMEOUT_S = 1.0
NEXT_ADDRESS_S = 0.25
REDIAL_S = 0.2
PENDING_DIALS_MAX = 3  # per address
_TLS_ALERT = b"\x15\x03"  # the start of a TLS record: the content type "alert", and the major version
HOSTNAME_MISMATCH = 62  # X509_V_ERR_HOSTNAME_MISMATCH
UNKNOWN_CA = (18, 19, 20, 21)  # X509_V_ERR codes for a self-signed certificate or unknown issuer


class DialFailed(Exception):
    """A connection attempt failed. `by_tls` is true if a server responded, but the TLS settings do not match."""

    def __init__(self, reason: str, *, by_tls: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.by_tls = by_tls


# Creates the protocol object of a new connection.
Make = Callable[[], Connection]


async def dial(
    endpoint: Endpoint, context: ssl.SSLContext | None, make: Make, *, last: Sequence[Address] = ()
) -> Connection:
    """Returns a connection whose server has sent its settings. `context` enables TLS. `last` lists addresses to
    try after all others, in that order. Raises DialFailed. The caller enforces a timeout by canceling, which releases
    all resources."""
    addresses = await _addresses(endpoint)
    ranks = {address: rank for rank, address in enumerate(last)}
    addresses.sort(key=lambda family_and_address: ranks.get(family_and_address[1], -1))
    sock = await first_of(addresses)
    name = endpoint.server_name if context is not None else None
    connection = make()
    connection.socket = sock
    if len(addresses) > 1:
        connection.address = sock.getpeername()[:2]
    try:
        try:
            await _start_transport(sock, endpoint, context, name, lambda: connection)
        except BaseException:
            sock.close()
            raise
        await asyncio.wait((connection.ready,))
    except ssl.SSLCertVerificationError as error:
        text = f"the server's certificate is not accepted: {error.verify_message}"
        if error.verify_code == HOSTNAME_MISMATCH:
            text = f"{text.rstrip('.')}: only alternative names count, not the common name"
        elif error.verify_code in UNKNOWN_CA:
            text += ": name the CA that issued it (--cacert)"
        raise DialFailed(text, by_tls=True) from None
    except ssl.SSLError as error:
        raise DialFailed(alert(str(error.reason or error)), by_tls=True) from None
    except OSError as error:
        if context is None:
            raise DialFailed(words(error)) from None
        if not await _speaks_plaintext(endpoint):  # A load balancer also closes it if no member is up.
            raise DialFailed(f"{HUNG_UP} in the TLS handshake") from None
        text = "the server closed the connection in the handshake: does it speak TLS? If not, use http://"
        raise DialFailed(text, by_tls=True) from None
    except BaseException:
        connection.abort("the connection was given up")
        raise
    if connection.takes_calls:
        return connection
    failure, why, first_bytes = connection.failure, connection.why, connection.first_bytes
    connection.abort("it takes no calls")
    if first_bytes.startswith(b"HTTP/1"):
        raise DialFailed("the server speaks HTTP/1, not gRPC")
    if context is not None:
        raise _failure_after_handshake(failure, why)
    if first_bytes.startswith(_TLS_ALERT) or (not first_bytes and await _speaks_tls(endpoint)):
        raise DialFailed("the server speaks TLS: give the endpoint as https://", by_tls=True)
    raise DialFailed(why)


def _failure_after_handshake(failure: str | BaseException, why: str) -> DialFailed:
    """Returns the error for a failure after the handshake. A server that rejects the client's certificate sends an
    alert at that point (TLS 1.3), or just closes the connection."""
    if isinstance(failure, ssl.SSLError):
        return DialFailed(alert(str(failure.reason or failure)), by_tls=True)
    if failure == HUNG_UP or isinstance(failure, ConnectionError):
        text = "the server closed the connection after the handshake: it may not allow the client certificate"
        return DialFailed(text, by_tls=True)
    return DialFailed(why)


async def first_of(addresses: Sequence[tuple[int, Address]]) -> socket.socket:
    """Returns a socket connected to the first address that responds. An unresponsive address does not delay the others
    (RFC 8305): the next attempt starts after NEXT_ADDRESS_S, or immediately if one fails. Raises DialFailed."""
    if len(addresses) == 1:
        return await _connect_socket(*addresses[0])
    failure, waiting = DialFailed("it has no address"), list(addresses)
    attempts: set[asyncio.Task[socket.socket]] = set()
    try:
        while waiting or attempts:
            if waiting:
                attempts.add(asyncio.ensure_future(_connect_socket(*waiting.pop(0))))
            limit_s = NEXT_ADDRESS_S if waiting else None
            done, _ = await asyncio.wait(attempts, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                error = attempt.exception()
                if error is None:
                    attempts.discard(attempt)
                    return attempt.result()
                if not isinstance(error, DialFailed):
                    raise error
                attempts.discard(attempt)
                failure = error
    finally:
        for attempt in attempts:
            _discard(attempt)
    raise failure


def _discard(attempt: asyncio.Task[socket.socket]) -> None:
    attempt.cancel()
    attempt.add_done_callback(_close_unused)


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


async def _connect_socket(family: int, address: Address) -> socket.socket:
    """Starts an attempt every REDIAL_S until the host responds, because TCP repeats a lost SYN only after a second.

    The first attempt is never given up, so a distant server is reached as well. The others are then closed before their
    TCP handshake completes. A slow server gets only one attempt, because its kernel responds."""
    attempts: list[asyncio.Task[socket.socket]] = []
    try:
        while True:
            if len(attempts) == PENDING_DIALS_MAX:
                _discard(attempts.pop(1))
            attempts.append(asyncio.create_task(_connect_once(family, address)))
            await asyncio.wait(attempts, timeout=REDIAL_S, return_when=asyncio.FIRST_COMPLETED)
            if finished := next((attempt for attempt in attempts if attempt.done()), None):
                attempts.remove(finished)
                return finished.result()
    finally:
        for attempt in attempts:
            _discard(attempt)


async def _connect_once(family: int, address: Address) -> socket.socket:
    try:
        sock = socket.socket(family, socket.SOCK_STREAM)
    except OSError as error:  # a host without IPv6
        raise DialFailed(words(error)) from None
    try:
        sock.setblocking(False)
        if family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(sock)
            retransmit_evenly(sock)
        await asyncio.get_running_loop().sock_connect(sock, address)
    except OSError as error:
        sock.close()
        raise DialFailed(words(error)) from None
    except BaseException:
        sock.close()
        raise
    return sock


async def _addresses(endpoint: Endpoint) -> list[tuple[int, Address]]:
    if endpoint.target.startswith("unix:"):
        if not hasattr(socket, "AF_UNIX"):
            raise DialFailed("Python has no Unix sockets on this system")
        return [(socket.AF_UNIX, endpoint.target.removeprefix("unix:"))]
    host, port = endpoint.host, endpoint.port
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, ValueError):
            socket.inet_pton(family, host)
            return [(family, (host, port))]
    try:
        results = await look_up(host, port, socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        text = error.strerror if isinstance(error, OSError) else str(error)
        raise DialFailed(f"no address for {host!r}: {text}") from None
    return [(family, address[:2]) for family, _, _, _, address in results]


async def _start_transport(
    sock: socket.socket,
    endpoint: Endpoint,
    context: ssl.SSLContext | None,
    name: str | None,
    protocol: Callable[[], asyncio.Protocol],
) -> asyncio.BaseTransport:
    loop = asyncio.get_running_loop()
    if endpoint.target.startswith("unix:"):
        transport, _ = await loop.create_unix_connection(
            protocol, sock=sock, ssl=context, server_hostname=name
        )
    else:
        transport, _ = await loop.create_connection(protocol, sock=sock, ssl=context, server_hostname=name)
    return transport


async def _speaks_plaintext(endpoint: Endpoint) -> bool:
    """Returns whether a server that closed a TLS connection responds to HTTP/2 on a second connection, without TLS."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            with await first_of(await _addresses(endpoint)) as sock:
                await loop.sock_sendall(sock, PREFACE)
                first_bytes = await loop.sock_recv(sock, len(_TLS_ALERT))
    except OSError, DialFailed, TimeoutError:
        return False
    return first_bytes not in (b"", _TLS_ALERT)


async def _speaks_tls(endpoint: Endpoint) -> bool:
    """Returns whether a server that silently closed a plaintext connection speaks TLS. The check opens a second
    connection, with TLS."""
    context = Tls(insecure_skip_verify=True).context()
    sock: socket.socket | None = None
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            sock = await first_of(await _addresses(endpoint))
            transport = await _start_transport(sock, endpoint, context, endpoint.host, asyncio.Protocol)
            cast(asyncio.Transport, transport).abort()
    except ssl.SSLError as error:
        return "_ALERT_" in str(error.reason)
    except OSError, DialFailed, TimeoutError:
        return False
    else:
        return True
    finally:
        if sock is not None:
            sock.close()
