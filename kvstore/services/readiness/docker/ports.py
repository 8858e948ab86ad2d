"""Parses the TCP ports in the engine's description of a container. Pure.

Docker keeps a port as the image or the client wrote it, so a key has the form PORT[-LAST][/PROTOCOL]. An entry that
cannot be used is skipped. A range is never expanded, so its size costs nothing.

Invariant: an upgrade moves no site to another port. Release 0.6.0 read only keys of the form PORT/tcp, so if exactly
one port has that form, that port is the default, whatever else the container exposes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

MAX_PORT = 65535
SHOWN_RANGES = 3
"""The number of ranges that a message lists, because the details for `kvctl status` must fit into one datagram."""


class Exposed(NamedTuple):
    """The TCP ports that a container exposes."""

    ranges: tuple[range, ...]  # sorted and disjoint
    default: int  # the port of a service without a port label, or 0 if the label is required

    @property
    def total(self) -> int:
        """The number of ports."""
        return sum(map(len, self.ranges))

    def describe_others(self) -> str:
        """Returns the ports other than the default as text, such as "8000, 9000-9002", or "" if there are none."""
        others = [
            str(ports[0]) if len(ports) == 1 else f"{ports[0]}-{ports[-1]}"
            for ports in self.ranges
            if ports != range(self.default, self.default + 1)
        ]
        return ", ".join(others[:SHOWN_RANGES]) + (", ..." if others[SHOWN_RANGES:] else "")


def read_exposed(keys: Iterable[str]) -> Exposed:
    """Parses the keys of a container's exposed and published ports."""
    parsed = {key: ports for key in keys if (ports := _tcp_ports(key))}
    ranges: list[range] = []
    for ports in sorted(parsed.values(), key=lambda ports: ports.start):
        if ranges and ports.start < ranges[-1].stop:
            ranges[-1] = range(ranges[-1].start, max(ranges[-1].stop, ports.stop))
        else:
            ranges.append(ports)
    candidates = list({ports for key, ports in parsed.items() if _is_normalized(key)}) or ranges
    is_unambiguous = len(candidates) == 1 and len(candidates[0]) == 1
    return Exposed(tuple(ranges), candidates[0][0] if is_unambiguous else 0)


def read_published(entries: Mapping[str, Any]) -> dict[int, list[tuple[str, int]]]:
    """Parses NetworkSettings.Ports, and returns the IP addresses and ports on the host by the port in the container."""
    published = {}
    for key, bindings in entries.items():
        # The engines list each published port separately. A range would not tell which binding leads to which port.
        if len(ports := _tcp_ports(key)) != 1 or not (addresses := _host_addresses(bindings)):
            continue
        if _is_normalized(key) or ports[0] not in published:
            published[ports[0]] = addresses
    return published


def _host_addresses(bindings: Any) -> list[tuple[str, int]]:
    """Returns the bindings that have a port on the host. In Docker's routed gateway mode, HostPort is empty."""
    addresses = []
    for binding in bindings if isinstance(bindings, list) else ():
        with suppress(KeyError, TypeError, ValueError):
            if 0 < (port := int(binding["HostPort"])) <= MAX_PORT:
                addresses.append((str(binding["HostIp"] or ""), port))
    return addresses


def _tcp_ports(key: str) -> range:
    """Returns the ports of a key. The range is empty if the key is invalid or has another protocol."""
    numbers, _, protocol = key.partition("/")
    first, is_range, last = numbers.partition("-")
    try:
        start, end = int(first), int(last if is_range else first)
    except ValueError:
        return range(0)
    is_usable = protocol.lower() in ("", "tcp") and start > 0 and end <= MAX_PORT
    return range(start, end + 1) if is_usable else range(0)


def _is_normalized(key: str) -> bool:
    """Returns whether a valid key has the form PORT/tcp."""
    return key.endswith("/tcp") and "-" not in key
