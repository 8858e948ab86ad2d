"""The sockets on which clients are served, and their authentication tokens.

Sockets are bound early in the start, so that it fails at once if a port is taken. Clients that connect before the
member serves wait in the socket's queue.
"""

from __future__ import annotations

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

HINTS = {
    errno.EADDRINUSE: ". Does an etcd or another kvstore run there? "
    "--listen-client-urls and --listen-peer-urls choose other addresses",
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
    """sockets: for each address of --listen-client-urls, then of --listen-client-http-urls. If there are any of the
    latter, only they serve HTTP/1.1."""
    limits = Limits(
        max_message_bytes=config.max_request_bytes + (512 << 10),
        partial_bytes_of_all=budget.incoming_requests,
        congested_bytes_of_all=budget.slow_clients,
        max_concurrent_streams=config.max_concurrent_streams,
        keepalive_min_time_s=config.keepalive_min_time_s,
        keepalive_interval_s=config.keepalive_interval_s,
        keepalive_timeout_s=config.keepalive_timeout_s,
    )
    grpc_urls, http_urls = config.listen_client_urls, config.listen_client_http_urls
    served = [(urls, methods, None if http_urls else http.protocol) for urls in by_address(grpc_urls)]
    served += [(urls, {}, http.protocol) for urls in by_address(http_urls)]
    servers = []
    for (urls, url_methods, http1_factory), sock in zip(served, sockets, strict=True):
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
    """The URLs that share a socket: http and https may have the same host and port, as in etcd."""
    found: dict[Url, list[Url]] = {}
    for url in urls:
        found.setdefault(replace(url, scheme=""), []).append(url)
    return list(found.values())


def bind(url: Url, *, reuse_port: bool = False, listens: bool = True) -> socket.socket:
    """Opens a socket. Clients that connect before it is served wait, or with listens=False are refused. Raises OSError,
    whose message names the address."""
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
    """Replaces a socket file that a killed process left behind, but no other file."""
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
    """Raises MemberFailed."""
    try:
        return parse_options(text)
    except ValueError as error:
        raise MemberFailed(f"--auth-token: {error}") from None


def open_tokens(
    options: TokenOptions, config: Config, machine: StateMachine, now: Callable[[], float]
) -> Tokens:
    """Raises MemberFailed."""
    try:
        if options.kind == "jwt":
            return open_jwt(options, machine.auth, wall_s=time.time)
    except OSError as error:
        raise MemberFailed(f"--auth-token: {error.filename}: {error.strerror}") from None
    except ValueError as error:
        raise MemberFailed(f"--auth-token: {error}") from None
    return simple_tokens(config, machine, now, random.SystemRandom())
