"""Reads the default gateways of this network namespace."""

import functools
import sys
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

TABLES = Path("/proc/net")


@functools.lru_cache(maxsize=64)
def default_gateways(local_ip: str) -> frozenset[IPv4Address | IPv6Address]:
    """Returns the gateways' addresses, or nothing outside Linux. Raises OSError.

    The tables are read once for each `local_ip` at which a connection arrives. A container that joins another network
    may get another gateway, whose connections then arrive at a new address.
    """
    found: set[IPv4Address | IPv6Address] = set()
    for row in _rows("route")[1:]:
        if not int(row[7], 16):  # the mask
            found.add(IPv4Address(int(row[2], 16).to_bytes(4, sys.byteorder)))
    for row in _rows("ipv6_route"):
        if not int(row[1], 16):  # the prefix length
            found.add(IPv6Address(int(row[4], 16)))
    return frozenset(address for address in found if not address.is_unspecified)


def _rows(table: str) -> list[list[str]]:
    try:
        return [line.split() for line in (TABLES / table).read_text().splitlines()]
    except FileNotFoundError:
        return []
