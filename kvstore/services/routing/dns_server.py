"""The UDP and TCP sockets of a DNS server (RFC 1035, 7766). dns_zone.py builds the responses."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvstore.catalog.instance import join_address
from kvstore.services.routing.host_names import canonical_ip

IDLE_TIMEOUT_S = 10.0  # a TCP connection is closed after this long without a query
MAX_CONNECTIONS = 256
DATAGRAMS_PER_TURN = 64  # datagrams handled before yielding to other tasks
MAX_QUERY_BYTES = 4096  # over UDP
MAX_CONTROL_BYTES = 128  # room for the control message of a datagram
PORT_ATTEMPTS = 10
_LENGTH = struct.Struct(">H")

# (query, IP address that it was sent to, whether over TCP) -> reply; None: no reply is sent.
Answer = Callable[[bytes, str, bool], bytes | None]

IP_PKTINFO = 8  # missing in the socket module


class _PacketInfo(NamedTuple):
    """The socket option that makes Linux report a datagram's destination in a control message, and the position of the
    IP address in that message. Sent with a reply, the same message sets the source address. See ip(7) and ipv6(7)."""

    level: int
    option: int
    ip_slice: slice


_PACKET_INFO = {
    socket.AF_INET: _PacketInfo(socket.IPPROTO_IP, IP_PKTINFO, slice(4, 8)),
    socket.AF_INET6: _PacketInfo(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, slice(0, 16)),
}


class DnsServer:
    """Listens on UDP and TCP, on every address that the host resolves to."""

    def __init__(self, answer: Answer, host: str, port: int) -> None:
        self._answer = answer
        self._host = host
        self._port = port
        self._udp: list[_UdpSocket] = []
        self._tcp: list[asyncio.Server] = []
        self._connections: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        """Starts listening. If the port is 0, picks one that is free for both UDP and TCP. Raises OSError."""
        resolved = await asyncio.get_running_loop().getaddrinfo(self._host, 0, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys((family, str(address[0])) for family, _, _, _, address in resolved))
        tcp, udp = _bind(addresses, self._port)
        self._port = tcp[0].getsockname()[1]
        self._tcp = [await asyncio.start_server(self._serve, sock=sock) for sock in tcp]
        self._udp = [_UdpSocket(self._answer, sock) for sock in udp]

    @property
    def address(self) -> str:
        return join_address(self._host, self._port)

    async def stop(self) -> None:
        for udp in self._udp:
            udp.close()
        for server in self._tcp:
            server.close()
        for writer in list(self._connections):
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            writer.close()
            return
        self._connections.add(writer)
        local_ip = canonical_ip(writer.get_extra_info("sockname")[0])
        try:
            with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError, TimeoutError):
                while True:
                    async with asyncio.timeout(IDLE_TIMEOUT_S):
                        (size,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                        packet = await reader.readexactly(size)
                    reply = self._answer(packet, local_ip, True)
                    if reply is None:
                        return
                    writer.write(_LENGTH.pack(len(reply)) + reply)
                    async with asyncio.timeout(IDLE_TIMEOUT_S):
                        await writer.drain()
        finally:
            self._connections.discard(writer)
            writer.close()


class _UdpSocket:
    """A UDP socket whose replies come from the address that the query was sent to (RFC 2181, 4.1), even if the socket
    is bound to all addresses of the machine.
    """

    def __init__(self, answer: Answer, bound: socket.socket) -> None:
        self._answer = answer
        self._socket = bound
        self._ip_slice = _PACKET_INFO[bound.family].ip_slice
        asyncio.get_running_loop().add_reader(bound, self._read)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def _read(self) -> None:
        for _ in range(DATAGRAMS_PER_TURN):
            try:
                packet, control, _, client = self._socket.recvmsg(MAX_QUERY_BYTES, MAX_CONTROL_BYTES)
            except OSError:  # no more datagrams, or an ICMP error for an earlier reply
                return
            ((level, kind, packet_info),) = control
            address = packet_info[self._ip_slice]
            local_ip = canonical_ip(socket.inet_ntop(self._socket.family, address))
            reply = self._answer(packet, local_ip, False)
            if reply is not None:
                # The interface index stays 0, so that the routing table chooses the outgoing interface.
                source = bytearray(len(packet_info))
                source[self._ip_slice] = address
                with contextlib.suppress(OSError):  # the client will retry the query
                    self._socket.sendmsg([reply], [(level, kind, source)], 0, client)


def _bind(
    addresses: Sequence[tuple[socket.AddressFamily, str]], port: int
) -> tuple[list[socket.socket], list[socket.socket]]:
    """Returns the TCP sockets and the UDP sockets, all bound to the same port. Raises OSError."""
    for attempt in range(PORT_ATTEMPTS):
        sockets: list[socket.socket] = []
        bound_port = port
        try:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                for family, ip in addresses:
                    sockets.append(socket.socket(family, kind))
                    sockets[-1].setblocking(False)
                    if kind == socket.SOCK_STREAM:
                        sockets[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    else:  # must be set before the first datagram can arrive
                        info = _PACKET_INFO[family]
                        sockets[-1].setsockopt(info.level, info.option, 1)
                    if family == socket.AF_INET6:  # [::] stands for all addresses, IPv4 included
                        sockets[-1].setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(ip != "::"))
                    sockets[-1].bind((ip, bound_port))
                    bound_port = bound_port or sockets[-1].getsockname()[1]
        except OSError:
            for sock in sockets:
                sock.close()
            # With port 0, the kernel chose a port for TCP that is in use for UDP: try another one.
            if port or attempt == PORT_ATTEMPTS - 1:
                raise
        else:
            return sockets[: len(addresses)], sockets[len(addresses) :]
    raise AssertionError("unreachable")
