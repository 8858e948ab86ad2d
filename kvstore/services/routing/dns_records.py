"""Encodes the DNS records of an instance once, and assembles replies from them (RFC 1035, 4.1). Pure.

dnspython would encode every record again for every query, which takes milliseconds for a large service.
"""

import ipaddress
import struct
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

import dns.flags
import dns.name
from dns.rdataclass import IN
from dns.rdatatype import AAAA, SRV, A, RdataType

from kvstore.catalog.instance import is_loopback, split_address
from kvstore.services.routing.host_names import canonical_ip

RECORD_BYTES_MIN = 16  # an A record with a compressed name
_HEADER = struct.Struct(">6H")
_LOCALHOST = dns.name.from_text("localhost")  # All names under it are loopback (RFC 6761, 6.3).
_TYPE_AND_CLASS_BYTES = 4
_POINTER, _POINTER_OFFSET_MAX = 0xC000, 0x3FFF
_QUESTION_NAME = (_POINTER | _HEADER.size).to_bytes(2)


class Records(NamedTuple):
    """The records of one instance. The address is missing while the instance's host name is unresolved."""

    weight: int
    srv: bytes  # named like the question
    address: bytes = b""  # named like the question
    address_kind: RdataType = A
    label: bytes = b""  # ADDRESS in the target's name, ADDRESS.SERVICE.zone
    # The target's address record, before and after SERVICE.zone. It is empty if the target is a host name.
    additional: tuple[bytes, ...] = ()
    has_loopback_address: bool = False
    # Another host resolves any host name but localhost for itself, even if the name is loopback on this host.
    has_loopback_target: bool = False


class Listing(NamedTuple):
    """An answer that consists of the SRV records or the address records of instances."""

    instances: Sequence[Records]
    target_parent: bytes = b""  # the encoded name SERVICE.zone for SRV records, and empty for addresses

    def without_loopback(self) -> Listing:
        """Returns the answer for a client on another host, which a loopback address would lead to itself."""
        if self.target_parent:
            return Listing([one for one in self.instances if not one.has_loopback_target], self.target_parent)
        return Listing([one for one in self.instances if not one.has_loopback_address])


def encode_records(address: str, weight: int, resolved: str, parent: dns.name.Name, ttl_s: int) -> Records:
    """Returns the records of an instance. `resolved` is the IP:PORT of a host name, and `parent` is SERVICE.zone."""

    def unnamed(kind: RdataType, data: bytes) -> bytes:
        return struct.pack(">HHIH", kind, IN, ttl_s, len(data)) + data

    host, port = split_address(address)
    has_host_name = not canonical_ip(host)
    ip = canonical_ip(split_address(resolved or address)[0])
    label = _label(ip) if ip else b""
    target = dns.name.from_text(host) if has_host_name else dns.name.Name((label, *parent.labels))
    srv = _QUESTION_NAME + unnamed(SRV, struct.pack(">3H", 0, weight, port) + encode_name(target))
    has_loopback_target = target.is_subdomain(_LOCALHOST) if has_host_name else is_loopback(ip)
    if not ip:
        return Records(weight, srv, has_loopback_target=has_loopback_target)
    kind = AAAA if ":" in ip else A
    record = unnamed(kind, ipaddress.ip_address(ip).packed)
    additional = () if has_host_name else (bytes([len(label)]) + label, record)
    return Records(
        weight, srv, _QUESTION_NAME + record, kind, label, additional, is_loopback(ip), has_loopback_target
    )


def encode_name(name: dns.name.Name) -> bytes:
    return b"".join(bytes([len(label)]) + label for label in name.labels)


def with_listing(reply: bytes, name: dns.name.Name, listing: Listing, bytes_max: int) -> bytes:
    """Inserts as many records as fit into a reply that has only a question for `name`, and possibly an OPT record. Sets
    the TC flag if answers are left out."""
    instances, parent = listing
    question_end = _HEADER.size + len(encode_name(name)) + _TYPE_AND_CLASS_BYTES
    room = bytes_max - len(reply)
    answers = _fitting([one.srv if parent else one.address for one in instances], room)
    section, additional = b"".join(answers), []
    reply_id, flags, *_, option_count = _HEADER.unpack_from(reply)
    if len(answers) < len(instances):
        flags |= dns.flags.TC
    elif parent:
        if question_end <= (offset := question_end + section.find(parent)) <= _POINTER_OFFSET_MAX:
            parent = (_POINTER | offset).to_bytes(2)
        addresses = [parent.join(one.additional) for one in instances if one.additional]
        additional = _fitting(addresses, room - len(section))
    header = _HEADER.pack(reply_id, flags, 1, len(answers), 0, len(additional) + option_count)
    return b"".join((header, reply[_HEADER.size : question_end], section, *additional, reply[question_end:]))


def _fitting(records: list[bytes], room: int) -> list[bytes]:
    return records[: bisect_right(list(accumulate(map(len, records))), room)]


def _label(ip: str) -> bytes:
    """Returns an IP address as a DNS label: dashes for dots and colons, and a 0 where a dash would be first or last."""
    label = str(ipaddress.ip_address(ip)).replace(".", "-").replace(":", "-")
    return f"{'0' if label.startswith('-') else ''}{label}{'0' if label.endswith('-') else ''}".encode()
