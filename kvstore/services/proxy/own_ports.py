"""Decides whether an address leads to one of a server's own listening sockets."""

import ipaddress
import socket

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


class OwnPorts:
    """The addresses on which a server listens."""

    def __init__(self) -> None:
        self._ips: dict[int, list[IpAddress]] = {}  # by port

    def add(self, sock: socket.socket) -> None:
        host, port = sock.getsockname()[:2]
        self._ips.setdefault(port, []).append(ipaddress.ip_address(host))

    def include(self, host: str, port: int) -> bool:
        """Returns whether a connection to this IP address and port reaches the server. A host name never counts, so
        pass the peer address of a connection to it. No packet is sent."""
        if port not in self._ips:
            return False
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return False
        ip = getattr(ip, "ipv4_mapped", None) or ip
        return any(
            own == ip or (own.is_unspecified and own.version == ip.version and _is_local(ip, port))
            for own in self._ips[port]
        )


def _is_local(ip: IpAddress, port: int) -> bool:
    """Asks the kernel whether this network namespace has the address."""
    try:
        with socket.socket(socket.AF_INET if ip.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as udp:
            # IPv4 would otherwise choose an interface's primary address as the source. Binding alone proves nothing,
            # because the sysctl ip_nonlocal_bind allows any address, but connecting from a foreign one still fails.
            if ip.version == 4:
                udp.bind((str(ip), 0))
            udp.connect((str(ip), port))
            return bool(udp.getsockname()[0] == udp.getpeername()[0])
    except OSError:
        return False
