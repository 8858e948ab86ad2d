"""Validates the member names, user names and hosts that go into certificates and paths. It performs no I/O."""

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass

NAME_BYTES_MAX = 64
"""The limit for a common name or an organizational unit, in bytes (RFC 5280)."""
_LABEL = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"


class CertsError(Exception):
    """A request that cannot be carried out. The message is one line for the user."""


@dataclass(frozen=True)
class Member:
    """A member's name and hosts. The first host is the one in its URLs."""

    name: str
    hosts: tuple[str, ...]


def parse_members(words: Sequence[str]) -> list[Member]:
    """Parses arguments of the form [NAME=]HOST[,HOST...]. The default name is the first host. Raises CertsError."""
    members = []
    for word in words:
        name, equals, host_list = word.rpartition("=")
        hosts = tuple(dict.fromkeys(parse_host(host) for host in host_list.split(",")))
        name = name if equals else hosts[0].replace(":", "_")
        if not re.fullmatch(r"\w[\w.-]*", name, re.ASCII) or len(name) > NAME_BYTES_MAX:
            raise CertsError(
                f'invalid member name "{name}": expected NAME=HOST, with a name of up to {NAME_BYTES_MAX} '
                "letters, digits, dots, hyphens and underscores"
            )
        members.append(Member(name, hosts))
    check_distinct("member", [member.name for member in members])
    return members


def check_users(users: Sequence[str]) -> None:
    """Raises CertsError unless each name can be both a common name and the name of a directory."""
    for user in users:
        is_path = user.startswith(".") or "/" in user or "\\" in user
        if is_path or not user.isprintable() or not 0 < len(user.encode()) <= NAME_BYTES_MAX:
            raise CertsError(
                f"invalid user name {user!r}: expected 1 to {NAME_BYTES_MAX} bytes of printable text, "
                "without slashes or a leading dot"
            )
    check_distinct("user", users)


def check_distinct(kind: str, words: Sequence[str]) -> None:
    """Raises CertsError if a word occurs twice."""
    for word in words:
        if words.count(word) > 1:
            raise CertsError(f'the {kind} "{word}" is given twice: each {kind} must be different')


def ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Returns the host as an IP address, or None if it is a DNS name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def parse_host(text: str) -> str:
    """Returns the normal form of an IP address or DNS name. Raises CertsError."""
    address = ip_address(text.removeprefix("[").removesuffix("]"))
    if address is not None and not address.is_unspecified and "%" not in text:
        return str(address)
    name = text.lower().removesuffix(".")
    is_mistyped_address = name.rpartition(".")[2].isdigit()
    if is_mistyped_address or len(name) > 253 or not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", name):
        raise CertsError(
            f'invalid host "{text}": expected the IP address or DNS name at which the member is reached, '
            "without a scheme or port"
        )
    return name
