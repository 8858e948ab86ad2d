"""Chooses the address from which a member dials its peers on a host with several addresses.

A peer accepts a certificate only from an address that the certificate lists. That is usually the advertised address,
whereas the kernel chooses the source by the route. Behind NAT or with asymmetric routes, however, only the kernel's
choice may work.

Invariant: a peer that accepts either of the two sources is reached. If they are the same, or if the host lacks the
advertised address, there is only one attempt.
"""

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Iterable

LOOKUP_TIMEOUT_S = 1.0
"""The seconds for resolving both members' names, which is as long as a dial may take."""
_ANY_PORT = 9


class SourceChoice:
    """Dials from both sources in turn, and remembers for each peer which one has worked."""

    def __init__(self, advertised_hosts: Iterable[str]) -> None:
        self._own_hosts = [host for host in advertised_hosts if not _is_loopback(host)]
        self._prefers_own: dict[tuple[str, int], bool] = {}
        self._reached: set[tuple[str, int]] = set()  # the peers whose last dial has succeeded

    async def dial[T](self, host: str, port: int, attempt: Callable[[str], Awaitable[T]]) -> T:
        """Returns the first result of `attempt`, whose argument is the source address, or "" for the kernel's choice.
        Raises the OSError of an attempt if all fail."""
        if not self._own_hosts:
            return await attempt("")
        peer = host, port
        was_reached = peer in self._reached
        self._reached.discard(peer)
        # With DNS names, the kernel's choice comes first, so that a dial that works waits for no further lookup.
        prefers_own = self._prefers_own.get(peer, all(map(_parse, [host, *self._own_hosts])))
        errors: list[OSError] = []
        for uses_own in (prefers_own, not prefers_own):
            source = await self._own_source(host) if uses_own else ""
            if uses_own and not source:
                continue
            try:
                result = await attempt(source)
            except OSError as error:
                if was_reached and isinstance(error, ConnectionRefusedError):
                    raise  # The peer has just exited, and the election must not wait for another attempt.
                errors.append(error)
            else:
                if errors:
                    self._prefers_own[peer] = uses_own
                self._reached.add(peer)
                return result
        # A refusal means that the peer has exited, so it is raised only if there is no other error.
        raise min(errors, key=lambda error: isinstance(error, ConnectionRefusedError))

    async def _own_source(self, host: str) -> str:
        """Returns an advertised address that can send to the host and is not the kernel's choice anyway, or ""."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                for destination in await _resolve(host):
                    own = [address for name in self._own_hosts for address in await _resolve(name)]
                    usable = [address for address in own if can_send(address, destination)]
                    if usable and _routed_source("", destination) not in usable:
                        return usable[0]
        return ""


def can_send(source: str, destination: str) -> bool:
    """Returns whether this host has the IP address `source`, and a route from there to the IP address `destination`."""
    address = _parse(source)
    if address is None or address.is_multicast:
        return False
    return _parse(_routed_source(source, destination)) == address


def _routed_source(bound: str, destination: str) -> str:
    """Returns the source of a socket that is bound to `bound`, or "" if there is no route. No packet is sent."""
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.bind((bound, 0))
        udp.connect((destination, _ANY_PORT))  # fails for a foreign IPv4 address even with ip_nonlocal_bind
        return str(udp.getsockname()[0])
    return ""


async def _resolve(host: str) -> list[str]:
    """Returns a host's IP addresses except those on loopback, or none if the lookup fails."""
    addresses = [str(address)] if (address := _parse(host)) else []
    if not addresses:
        with contextlib.suppress(OSError, ValueError):
            name = host.encode() if host.isascii() else host  # A str makes uvloop load the IDNA codec.
            results = await asyncio.get_running_loop().getaddrinfo(name, _ANY_PORT, type=socket.SOCK_STREAM)
            addresses = [str(result[4][0]) for result in results]
    return [each for each in addresses if not _is_loopback(each)]


def _parse(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    return address.is_loopback if (address := _parse(host)) else host == "localhost"
