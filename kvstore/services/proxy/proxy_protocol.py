"""Reads the header of HAProxy's PROXY protocol, versions 1 and 2, in which a TCP load balancer names its client. Pure.

The library parses a complete header. This module finds the header's end, because the client's own data follows it.
"""

import struct
from ipaddress import IPv6Address

from proxyprotocol import ProxyProtocolIncompleteError
from proxyprotocol.detect import ProxyProtocolDetect
from proxyprotocol.result import is_ipv4, is_ipv6

_V1_SIGNATURE = b"PROXY "
_V1_MAX_BYTES = 107  # including the final CRLF
_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V2_LOCAL = _V2_SIGNATURE + b"\x20"  # version 2, and the command LOCAL
_V2_FIXED_BYTES = 16  # the last two hold the length of the rest
_PARSER = ProxyProtocolDetect()


def take_header(buffer: bytearray) -> str | None:
    """Removes the header from the start of a connection's input, and returns the client's IP address. Returns "" if
    the header names none, as in a health check, and None if it is incomplete. Raises ValueError."""
    size = _header_bytes(buffer)
    if size is None:
        return None
    # The receiver must ignore the rest, which may or may not have addresses.
    if buffer.startswith(_V2_LOCAL):
        del buffer[:size]
        return ""
    try:
        result = _PARSER.unpack(bytes(buffer[:size]))
    except ValueError, struct.error, ProxyProtocolIncompleteError:
        raise ValueError("its PROXY protocol header is invalid") from None
    del buffer[:size]
    if is_ipv6(result):
        address = IPv6Address(result.source[0].packed)  # drops the scope, which may be any text
        return str(address.ipv4_mapped or address)
    return str(result.source[0]) if is_ipv4(result) else ""


def _header_bytes(buffer: bytearray) -> int | None:
    """Returns the size of the header, or None if it is incomplete. Raises ValueError."""
    if _V2_SIGNATURE.startswith(buffer[: len(_V2_SIGNATURE)]):
        size = _V2_FIXED_BYTES + int.from_bytes(buffer[_V2_FIXED_BYTES - 2 : _V2_FIXED_BYTES])
        return size if len(buffer) >= size else None
    if not _V1_SIGNATURE.startswith(buffer[: len(_V1_SIGNATURE)]):
        raise ValueError("it is in --proxy-protocol, but has sent no PROXY protocol header")
    if size := buffer.find(b"\n", 0, _V1_MAX_BYTES) + 1:
        return size
    if len(buffer) >= _V1_MAX_BYTES:
        raise ValueError("its PROXY protocol header is too long")
    return None
