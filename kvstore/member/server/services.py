"""Opens the sockets on which clients are served, and sets up their authentication tokens.

Sockets are bound early in startup, so that the start fails immediately if a port is in use. Clients that connect before
the member is serving wait in the socket's backlog.
"""

import errno
import os
import random
import socket
import stat
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from kvstore.member.api.context import simple_tokens
from kvstore.member.api.tokens import TokenOptions, Tokens, open_jwt, parse_options
from kvstore.member.http.server import HttpServer
from kvstore.member.server.fatal import MemberFailed
from kvstore.member.settings.config import Config
from kvstore.member.settings.values import Url
from kvstore.member.state.machine import StateMachine
from kvstore.rpc import Methods
from kvstore.shared.memory_budget import MemoryBudget
from kvstore.transport.wire.call_metrics import CallMetrics
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.protocol import ReadQueue, WriteScheduler
from kvstore.transport.wire.server import BACKLOG, Server, serve

if TYPE_CHECKING:
    from kvstore.transport.tls.acceptor import TlsAcceptor

GRPC_OVERHEAD_BYTES = 512 << 10
"""A message may exceed --max-request-bytes by this much, as in etcd."""
HINTS = {
    errno.EADDRINUSE: ". Is etcd or another kvstore running there? "
    "Use --listen-client-urls and --listen-peer-urls to choose other addresses",
    errno.EACCES: ". A port below 1024 needs root or the capability CAP_NET_BIND_SERVICE",
}


async def listen(
    config: Config,
    sockets: Sequence[socket.socket],
    methods: Methods,
    http: HttpServer,
    *,
    budget: MemoryBudget,
    tls_acceptor: TlsAcceptor | None,
    call_metrics: CallMetrics,
    write_scheduler: WriteScheduler,
    read_queue: ReadQueue,
) -> list[Server]:
    """Starts a server on each socket. `sockets` has one socket per address of --listen-client-urls, followed by one per
    address of --listen-client-http-urls. If --listen-client-http-urls is set, only its addresses serve HTTP/1.1."""
    limits = Limits(
        max_message_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        partial_bytes_of_all=budget.incoming_requests,
        congested_bytes_of_all=budget.slow_clients,
        max_concurrent_streams=config.max_concurrent_streams,
        keepalive_min_time_s=config.keepalive_min_time_s,
        keepalive_interval_s=config.keepalive_interval_s,
        keepalive_timeout_s=config.keepalive_timeout_s,
    )
    grpc_urls, http_urls = config.listen_client_urls, config.listen_client_http_urls
    # For each socket: its URLs, its gRPC methods, and its HTTP/1.1 protocol factory or None.
    listeners = [(urls, methods, None if http_urls else http.protocol) for urls in by_address(grpc_urls)]
    listeners += [(urls, {}, http.protocol) for urls in by_address(http_urls)]
    if tls_acceptor is not None:
        tls_acceptor.memory = call_metrics.memory
    servers = []
    for (urls, url_methods, http1_factory), sock in zip(listeners, sockets, strict=True):
        add_tls = None
        if tls_acceptor and any(url.is_secure for url in urls):
            add_tls = partial(tls_acceptor.add_tls, optional=not all(url.is_secure for url in urls))
        server = await serve(
            sock,
            url_methods,
            limits=limits,
            http1_factory=http1_factory,
            add_tls=add_tls,
            call_metrics=call_metrics,
            write_scheduler=write_scheduler,
            read_queue=read_queue,
        )
        servers.append(server)
    return servers


def by_address(urls: Iterable[Url]) -> list[list[Url]]:
    """Groups the URLs that share a socket. As in etcd, an http and an https URL may have the same host and port."""
    groups: dict[Url, list[Url]] = {}
    for url in urls:
        groups.setdefault(replace(url, scheme=""), []).append(url)
    return list(groups.values())


def bind(url: Url, *, reuse_port: bool = False, listens: bool = True) -> socket.socket:
    """Returns a bound socket. Clients that connect before it is served wait if `listens` is true, and are refused
    otherwise. Raises OSError with a message that names the address."""
    if url.path:
        return _bind_file(url.path)
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if reuse_port:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    try:
        sock.bind((url.host or "0.0.0.0", url.port))
        if listens:
            sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        hint = HINTS.get(error.errno or 0, "")
        raise OSError(f"listen tcp {url.host}:{url.port}: bind: {error.strerror or error}{hint}") from None
    sock.setblocking(False)
    return sock


def _bind_file(path: str) -> socket.socket:
    """Binds a Unix socket. Replaces a socket file that a killed process left behind, but no other file."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
                if probe.connect_ex(path) == errno.ECONNREFUSED:
                    os.unlink(path)
        sock.bind(path)
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        raise OSError(f"listen unix {path}: bind: {error.strerror or error}") from None
    sock.setblocking(False)
    return sock


def token_options(text: str) -> TokenOptions:
    """Parses the value of --auth-token. Raises MemberFailed."""
    try:
        return parse_options(text)
    except ValueError as error:
        raise MemberFailed(f"--auth-token: {error}") from None


def open_tokens(
    options: TokenOptions, config: Config, machine: StateMachine, now: Callable[[], float]
) -> Tokens:
    """Returns the JWT or simple token provider that `options` selects. Raises MemberFailed."""
    try:
        if options.kind == "jwt":
            return open_jwt(options, machine.auth, wall_s=time.time)
    except OSError as error:
        raise MemberFailed(f"--auth-token: {error.filename}: {error.strerror}") from None
    except ValueError as error:
        raise MemberFailed(f"--auth-token: {error}") from None
    return simple_tokens(config, machine, now, random.SystemRandom())
