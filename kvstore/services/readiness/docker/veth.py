"""Finds the host's end of a container's veth pair, which the engine's API does not name.

The bridge's forwarding table maps the container's MAC address to that interface. The table is read with the ioctls of
<linux/if_bridge.h>, which need no privilege. Netlink is forbidden in the systemd unit, and /sys may show another
network namespace.
"""

import array
import asyncio
import contextlib
import fcntl
import re
import socket
import struct

_SIOCDEVPRIVATE, _GET_PORT_LIST, _GET_FDB_ENTRIES = 0x89F0, 7, 18
_FDB_ENTRY = struct.Struct("6sB5xB3x")  # the MAC address, and the low and the high byte of the bridge port
_ENTRIES_PER_CALL, _PORTS_MAX = 256, 1024
_DISCARD_PORT = 9
_PAUSES_S = (0.002, 0.02, 0.1, 0.4, 1.0)  # The kernel can take a second to activate a new bridge port.
_RANDOM_NAME = re.compile(r"veth[0-9a-f]{7,}")  # Podman's veth0 is reused, and therefore proves nothing.


async def find_interface(bridge: str, ip: str, mac: str) -> str:
    """Returns the name of the interface through which the bridge reaches a container, or "" if it is unknown."""
    with contextlib.suppress(OSError, ValueError, struct.error):
        address = bytes.fromhex(mac.replace(":", ""))
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.setblocking(False)
            name = _look_up(udp, bridge, address)
            for pause_s in _PAUSES_S:
                if name:
                    break
                # The bridge learns from the container's ARP or ICMP reply.
                udp.sendto(b"", (ip, _DISCARD_PORT))
                await asyncio.sleep(pause_s)
                name = _look_up(udp, bridge, address)
        if _RANDOM_NAME.fullmatch(name):
            return name
    return ""


def _look_up(any_socket: socket.socket, bridge: str, mac: bytes) -> str:
    def ask(command: int, result: array.array[int], count: int, offset: int = 0) -> int:
        arguments = array.array("L", [command, result.buffer_info()[0], count, offset])
        request = bytearray(struct.pack("16sP24x", bridge.encode(), arguments.buffer_info()[0]))
        return int(fcntl.ioctl(any_socket, _SIOCDEVPRIVATE, request))

    entries, offset = array.array("B", bytes(_ENTRIES_PER_CALL * _FDB_ENTRY.size)), 0
    while count := ask(_GET_FDB_ENTRIES, entries, _ENTRIES_PER_CALL, offset):
        for address, low, high in _FDB_ENTRY.iter_unpack(entries[: count * _FDB_ENTRY.size]):
            if address == mac:
                indexes = array.array("i", [0] * _PORTS_MAX)
                ask(_GET_PORT_LIST, indexes, _PORTS_MAX)
                return socket.if_indextoname(indexes[high << 8 | low])
        offset += count
    return ""
