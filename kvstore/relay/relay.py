"""Assembles the gRPC proxy's services, and serves them until the process is stopped."""

import asyncio
import signal
from collections.abc import Callable
from dataclasses import dataclass

from kvstore import log
from kvstore.client import Client
from kvstore.member.server.process.systemd import READY, notify
from kvstore.member.server.services import bind
from kvstore.member.settings.values import Url
from kvstore.relay.forwarding import Forwarder
from kvstore.relay.hints import HintRelay
from kvstore.relay.http import RelayHttp
from kvstore.relay.lease_renewals import LeaseRenewals
from kvstore.relay.members import RelayList
from kvstore.relay.namespace import METHODS, Namespace
from kvstore.relay.range_reads import RangeReads
from kvstore.relay.source_pool import SourcePool
from kvstore.relay.upstream import Upstream
from kvstore.relay.watch_streams import WatchRelay
from kvstore.rpc import Methods
from kvstore.shared.open_files import raise_limit
from kvstore.transport.tls.acceptor import TlsAcceptor
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.server import Server, serve


@dataclass(frozen=True)
class RelaySettings:
    listen: Url
    metrics: Url | None  # an additional address for /metrics and /health
    advertised: str  # the address in the member list; "" forwards the cluster's own list
    resolver_prefix: str  # the key prefix under which proxies register; "" disables registration
    resolver_ttl_s: int
    namespace: bytes  # clients see only the keys under this prefix; b"" disables the namespace
    limits: Limits


class Relay:
    """The gRPC proxy, which owns the upstream clients and the table of served methods."""

    def __init__(self, settings: RelaySettings, make_client: Callable[[str | None], Client]) -> None:
        """`make_client` creates an upstream client for a token, as described in Upstream."""
        self.message_bytes_max = settings.limits.max_message_bytes
        self.upstream = Upstream(make_client)
        namespace = Namespace(settings.namespace)
        forwarder = Forwarder(self.upstream, namespace)
        self.pool: SourcePool = SourcePool(self.upstream, namespace)
        self.watches: WatchRelay = WatchRelay(self.pool, self.message_bytes_max)
        self.reads: RangeReads = RangeReads(forwarder, self.pool)
        self.renewals: LeaseRenewals = LeaseRenewals(self.upstream)
        self.hints = HintRelay(self.upstream, namespace)
        self.proxy_list = RelayList(
            self.upstream.proxy_client, settings.advertised, settings.resolver_prefix, settings.resolver_ttl_s
        )
        self.methods: Methods = {  # later entries override the forwarding handlers
            **{path: forwarder.method(path) for path in METHODS},
            **self.watches.methods(),
            **self.reads.methods(),
            **self.renewals.methods(),
            **self.hints.methods(),
            **self.proxy_list.methods(),
        }

    async def run(self) -> None:
        await asyncio.gather(
            self.watches.run(), self.renewals.run(), self.proxy_list.run(), self.upstream.run()
        )

    async def close(self) -> None:
        await self.pool.close()
        await self.renewals.close()
        await self.hints.close()
        await self.upstream.close()


async def run(
    settings: RelaySettings, make_client: Callable[[str | None], Client], tls: TlsAcceptor | None
) -> None:
    """Serves until SIGTERM or SIGINT. Raises OSError if an address cannot be listened on."""
    loop, stop_requested = asyncio.get_running_loop(), asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop_requested.set)
    raise_limit()
    sockets = [bind(url) for url in (settings.listen, settings.metrics) if url is not None]
    relay = Relay(settings, make_client)
    http = RelayHttp(relay)
    add_tls = tls.add_tls if tls is not None else None
    servers: list[Server] = [
        await serve(
            sockets[0], relay.methods, limits=settings.limits, http1_factory=http.protocol, add_tls=add_tls
        )
    ]
    if len(sockets) > 1:
        servers.append(await serve(sockets[1], {}, limits=settings.limits, http1_factory=http.protocol))
    log.info(
        "ready to serve client requests",
        address=str(settings.listen),
        endpoints=relay.upstream.default.endpoints,
    )
    notify(READY)
    relay_task = loop.create_task(relay.run())
    await stop_requested.wait()
    relay_task.cancel()
    for server in servers:
        await server.close()
    await http.close()
    await relay.close()
