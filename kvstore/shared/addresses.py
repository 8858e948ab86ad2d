"""Reads IP addresses and networks, so that every spelling of one means the same. Pure."""

import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

_WITH_PORT = re.compile(r"(?:\[([^]]*)\]|([0-9.]+))(?::[0-9]{1,5})?")
_MAPPED_PREFIX_BITS = 96  # of ::ffff:0:0/96


def _bare(text: str) -> str:
    match = _WITH_PORT.fullmatch(text)
    return (match[1] or match[2] or "") if match else text


def parse_ip(text: str) -> IPv4Address | IPv6Address | None:
    """Returns an address without its port, brackets and scope, or None if the text is no address. An IPv4 address that
    is mapped into IPv6 is returned as IPv4."""
    try:
        address = ip_address(_bare(text).partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def parse_network(text: str, *, strict: bool = True) -> IPv4Network | IPv6Network:
    """Returns a network, or that of a single address, in the spellings of parse_ip(). Raises ValueError."""
    address, slash, length = text.partition("/")
    network = ip_network(_bare(address) + slash + length, strict)
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped):
        return IPv4Network((mapped, network.prefixlen - _MAPPED_PREFIX_BITS))
    return network
