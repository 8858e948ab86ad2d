"""The DNS server for a Caddy that looks up the upstreams of a reverse_proxy itself ("dynamic_upstreams").

Caddy's configuration does not change with the instances, so no connection is closed, and a reload finds the same
upstreams. The name that Caddy looks up and the address of its resolver are read from that configuration:

    {"source": "srv", "name": "_web._tcp.kv.internal", "resolver": {"addresses": ["127.0.0.1:8053"]}}
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

from kvstore.services.routing.dns_server import DnsServer
from kvstore.services.routing.dns_zone import Zone
from kvstore.services.routing.host_names import with_ip_addresses
from kvstore.shared.instance import Instance, InvalidInstance, split_address

DNS_PORT = 53

log = logging.getLogger(__name__)


class UnsupportedLookup(Exception):
    """Caddy's "dynamic_upstreams" cannot be served. The text says why."""


class CaddyLookups:
    """Serves one service on the resolver addresses that Caddy is configured with."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._instances: Sequence[Instance] | None = None
        self.update = with_ip_addresses(self._update_zone)
        self._zone: Zone | None = None
        self._servers: list[DnsServer] = []
        self._source: Mapping[str, Any] = {}  # the "dynamic_upstreams" that are served

    async def listen(self, source: Mapping[str, Any]) -> None:
        """Starts to serve the lookups of these "dynamic_upstreams", unless they are already being served. Raises
        UnsupportedLookup."""
        if source == self._source:
            return
        await self.stop()
        zone = self._new_zone(source)
        resolver = source.get("resolver") or {}
        problems = []
        for address in resolver.get("addresses") or []:
            server = DnsServer(zone.answer, *_host_and_port(address))
            try:
                await server.start()
            except OSError as error:
                problems.append(f"{address}: {error.strerror or error}")
            else:
                self._servers.append(server)
        if not self._servers:
            reason = ", ".join(problems) or 'its "resolver" has no "addresses"'
            raise UnsupportedLookup(f"Caddy's lookups cannot be answered: {reason}")
        self._source = source
        log.info("answering Caddy's lookups at %s", " and ".join(server.address for server in self._servers))

    async def stop(self) -> None:
        servers, self._servers, self._source = self._servers, [], {}
        for server in servers:
            await server.stop()

    def _update_zone(self, instances: Sequence[Instance]) -> None:
        """Updates the zone. The addresses of `instances` must already be resolved to IP addresses."""
        self._instances = instances
        if self._zone is not None:
            self._zone.services[self._service.lower()].update(instances)

    def _new_zone(self, source: Mapping[str, Any]) -> Zone:
        name = str(source.get("name", ""))
        if source.get("service") or source.get("proto"):
            name = f"_{source.get('service')}._{source.get('proto')}.{name}"
        expected_prefix = f"_{self._service}._tcp."
        if source.get("source") != "srv" or not name.lower().startswith(expected_prefix.lower()):
            kind = source.get("source")
            raise UnsupportedLookup(
                f'"dynamic_upstreams" must look up srv {expected_prefix}ZONE, not {kind} {name!r}'
            )
        try:
            self._zone = Zone(
                name[len(expected_prefix) :],
                [self._service],
                ttl_s=0,
                clock=time.monotonic,
                random=Random(),
                for_client_without_weights=True,
            )
        except ValueError as error:
            raise UnsupportedLookup(str(error)) from None
        if self._instances is not None:
            self._update_zone(self._instances)
        return self._zone


def _host_and_port(address: str) -> tuple[str, int]:
    """Parses a resolver address as Caddy does: [udp/]HOST[:PORT]."""
    text = address.rpartition("/")[2]
    try:
        return split_address(text)
    except InvalidInstance:
        return text.strip("[]"), DNS_PORT
