"""Detects the address at which other hosts reach this host, for instances that are announced as :PORT.

That address is the source address of connections to the store. A loopback address is useless to other hosts, so if the
store is reached over loopback, the source address for the members' advertised URLs is used instead.
"""

import contextlib
import socket
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from kvstore.catalog.instance import LOOPBACK, is_loopback
from kvstore.client.threads.event_loop import in_thread, look_up

_ANY_PORT = 9


def _host_of(endpoint: str) -> str:
    return urlsplit(endpoint if "://" in endpoint else f"//{endpoint}").hostname or ""


def _literal_family(endpoint: str) -> socket.AddressFamily | None:
    """Returns the address family of an endpoint whose host is an IP address, or None if it needs a lookup."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, ValueError):
            socket.inet_pton(family, _host_of(endpoint))
            return family
    return None


def local_host(endpoint: str) -> str:
    """Returns this host's source address for the endpoint, formatted for HOST:PORT, or LOOPBACK if there is no route.
    No packet is sent: connect() on a UDP socket only looks up the route."""
    try:
        host, family = _host_of(endpoint), _literal_family(endpoint)
        destination: tuple[Any, ...] = (host, _ANY_PORT)
        if family is None:
            family, _, _, _, destination = socket.getaddrinfo(host, _ANY_PORT, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as udp:
            udp.connect(destination)
            source = str(udp.getsockname()[0])
    except OSError, ValueError:
        return LOOPBACK
    return f"[{source}]" if ":" in source else source


def is_own_address(ip: str) -> bool:
    """Returns whether the IP address belongs to this network namespace. No packet is sent."""
    host = f"[{ip}]" if ":" in ip else ip
    return is_loopback(ip) or local_host(host) == host


async def resolve(host: str) -> list[str]:
    """Returns the IP addresses of a host; none if its name cannot be resolved."""
    try:
        results = await look_up(host, None, socket.SOCK_DGRAM)
    except OSError, ValueError:
        return []
    return [str(address[0]) for *_, address in results if address[0] not in ("0.0.0.0", "::")]


async def store_addresses(urls: Iterable[str]) -> tuple[str, ...]:
    """Returns the IP addresses of endpoints or URLs. Unix sockets have none."""
    hosts = {_host_of(url) for url in urls if not url.startswith("unix")}
    return tuple([ip for host in hosts if host for ip in await resolve(host)])


async def _find_local_host(endpoint: str) -> str:
    # During a failover, all instances of a process call this function concurrently. Starting a thread for each would
    # block a busy host's event loop.
    if _literal_family(endpoint) is not None:
        return local_host(endpoint)
    return await in_thread(partial(local_host, endpoint))


async def own_host(endpoint: str, advertised: Callable[[], Awaitable[Iterable[str]]]) -> str:
    """Returns the address of this host, formatted for HOST:PORT.

    `endpoint` is a reachable endpoint, and `advertised` queries it for the members' URLs. The result is a loopback
    address if the members advertise only loopback addresses, in which case everything runs on this host.
    """
    host = await _find_local_host(endpoint)
    if is_loopback(host):
        for url in await advertised():
            other = await _find_local_host(url)
            if not is_loopback(other):
                return other
    return host
