"""Extends the listeners on 0.0.0.0 to IPv6 if the member advertises IPv6.

etcd always opens both families, but the firewall of a member that advertises IPv4 may not cover IPv6."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import socket
import threading
import time
from collections.abc import Awaitable, Callable

from kvstore import log
from kvstore.member.server.peer_address import RETRY_INTERVAL_S
from kvstore.member.settings.config import Config
from kvstore.shared.backoff import Backoff

Serve = Callable[[socket.socket], Awaitable[None]]


class Ipv6Listeners:
    """Opens the IPv6-only sockets in the background, because a pod's name may resolve only after its start."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._decision: concurrent.futures.Future[bool] = concurrent.futures.Future()
        self.tasks: list[asyncio.Task[None]] = []

    def extend(self, sock: socket.socket, serve: Serve) -> None:
        """Arranges for `serve` to get an IPv6 socket with the same port, if `sock` listens on 0.0.0.0."""
        config = self._config
        if sock.family != socket.AF_INET or sock.getsockname()[0] != "0.0.0.0":
            return
        port = sock.getsockname()[1]
        urls = config.listen_client_urls + config.listen_client_http_urls
        urls += config.listen_peer_urls + config.listen_metrics_urls
        if any(":" in url.host and url.port == port for url in urls):
            return
        if not self.tasks:
            # In the event loop's pool, a lookup that hangs would delay the lookups of peers, and the member's exit.
            self._decision.set_running_or_notify_cancel()
            threading.Thread(
                target=lambda: self._decision.set_result(advertises_ipv6(config)), daemon=True
            ).start()
        self.tasks.append(asyncio.create_task(self._open(port, serve)))

    async def _open(self, port: int, serve: Serve) -> None:
        if await asyncio.wrap_future(self._decision):
            try:
                shares = self._config.socket_reuse_port
                await serve(socket.create_server(("::", port), family=socket.AF_INET6, reuse_port=shares))
            except OSError as error:  # The host has no IPv6, or another process has the port.
                log.warn("port serves only IPv4", port=port, error=str(error))


def advertises_ipv6(config: Config) -> bool:
    """Returns whether an advertised host has only IPv6 addresses. Blocks while a name does not resolve."""
    urls = config.advertise_client_urls + config.initial_advertise_peer_urls
    pending = {url.host for url in urls} - {"", "localhost"}
    backoff = Backoff(RETRY_INTERVAL_S / 5, 12 * RETRY_INTERVAL_S)
    while pending and not any(":" in host for host in pending):
        for host in sorted(pending):
            with contextlib.suppress(OSError):
                if all(family == socket.AF_INET6 for family, *_ in socket.getaddrinfo(host.encode(), 0)):
                    return True
                pending.remove(host)
        time.sleep(backoff.next_s() if pending else 0)
    return bool(pending)
