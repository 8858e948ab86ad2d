"""Determines the address of a request's visitor, which address lists are compared with.

A *forwarder* hides the addresses of its clients, so a network in a list never admits it. Only its exact address does.
The forwarders are:

- a trusted proxy that names no client;
- the default gateway, as which the port forwarders of Docker and rootless Docker appear in a container;
- the address at which the connection has arrived, as which rootless Podman's port forwarder appears, unless that is a
  loopback address.
"""

from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final

from kvstore.services.proxy.access.gateways import default_gateways
from kvstore.services.proxy.headers import Peer, TrustedProxies
from kvstore.services.proxy.messages import Request, text
from kvstore.shared.addresses import parse_ip, parse_network

_FORWARDING_HEADERS: Final = (b"x-forwarded-for", b"forwarded", b"x-real-ip")


class Visitor:
    """The origin of a request. `address` is None if it is unknown, and then matches no list."""

    def __init__(
        self,
        address: IPv4Address | IPv6Address | None,
        is_proxy: bool = False,
        is_port_forwarder: bool = False,
    ) -> None:
        self.address = address
        self.is_forwarder = is_proxy or is_port_forwarder
        self.is_loopback = address is not None and address.is_loopback
        self.may_be_local = self.is_loopback or is_port_forwarder  # how a proxy in a container sees its host

    def is_in(self, entries: tuple[str, ...]) -> bool:
        """Returns whether an address list admits the visitor."""
        address = self.address
        if address is not None:
            for network in _networks(entries):
                if address in network and (not self.is_forwarder or network.num_addresses == 1):
                    return True
        return False


def visitor_of(request: Request, peer: Peer, trusted: TrustedProxies) -> Visitor:
    """Returns the last address on the request's way that is not that of a trusted proxy. Raises OSError."""
    ip, headers = peer.ip, request.headers
    if peer.is_trusted and b"x-forwarded-for" in headers:
        for hop in reversed(text(headers[b"x-forwarded-for"]).split(",")):
            ip = hop.strip()
            if ip not in trusted:
                break
    elif peer.hides_client or any(name in headers for name in _FORWARDING_HEADERS):
        return Visitor(None)  # The peer is a proxy, whose own address says nothing about its client.
    connection = request.connection.carrier or request.connection
    address, local = _address(ip), connection.transport.get_extra_info("sockname")
    if address is None or not local:
        return Visitor(None)
    is_own = address == _address(local[0]) and not address.is_loopback
    return Visitor(address, ip in trusted, is_own or address in default_gateways(local[0]))


@lru_cache(maxsize=1024)
def _address(ip: str) -> IPv4Address | IPv6Address | None:
    return parse_ip(ip)


@lru_cache(maxsize=1024)
def _networks(entries: tuple[str, ...]) -> list[IPv4Network | IPv6Network]:
    return [parse_network(entry) for entry in entries]
