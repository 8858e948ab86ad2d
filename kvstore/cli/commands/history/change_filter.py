"""Formats the author of a change, and matches authors against the --user and --address filters of `kvctl log`."""

import contextlib
import ipaddress
import re
from dataclasses import dataclass

from kvstore.cli.text import quote, shown, unquote
lazy from kvstore.pb import changes_pb2 as changes_pb

UNKNOWN, MEMBER, UNIX = "unknown", "kvstore", "unix"
Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def who(change: changes_pb.Change) -> str:
    """Returns the WHO column of a change. Names are escaped like keys."""
    words = [shown(word.encode()) for word in (change.user or change.certificate, change.address) if word]
    return " ".join(words) or (MEMBER if change.call else UNKNOWN)


@dataclass(frozen=True)
class Addresses:
    """The client addresses that an --address filter selects."""

    networks: tuple[Network, ...] = ()
    unix: bool = False

    @classmethod
    def parse(cls, text: str) -> Addresses | None:
        """Returns None for the empty string. A port is ignored, because the audit log does not record ports. Raises
        ValueError."""
        if not text:
            return None
        with_port = re.fullmatch(r"\[(.*)\](?::\d+)?|([^:]*):\d+", text)
        host = (with_port[1] or with_port[2] or "" if with_port else text).lower()
        if host == UNIX:
            return cls(unix=True)
        if host == "localhost":
            return cls((ipaddress.IPv4Network("127.0.0.0/8"), ipaddress.IPv6Network("::1")), unix=True)
        try:
            return cls((ipaddress.ip_network(_unmapped(host), strict=False),))
        except ValueError:
            raise ValueError(
                f"invalid address {quote(text)}: expected an IP address, a network such as 10.0.0.0/8, "
                "localhost or unix"
            ) from None

    def __contains__(self, address: str) -> bool:
        with contextlib.suppress(ValueError):
            client = ipaddress.ip_address(_unmapped(address))
            return any(client in network for network in self.networks)
        return self.unix and address == UNIX


@dataclass(frozen=True)
class AuthorFilter:
    """Selects changes by author. `user` is a name, or anything that the WHO column shows."""

    user: str = ""
    addresses: Addresses | None = None

    def narrow(self, request: changes_pb.ChangesListRequest) -> None:
        """Adds the user filter to `request`, so that the member sends less data. This is done only if the member's
        exact name comparison selects the same changes as matches()."""
        if re.fullmatch(r"[A-Za-z][\w@.-]*", self.user) and self.user not in (UNKNOWN, MEMBER, UNIX):
            request.user = self.user

    def matches(self, change: changes_pb.Change) -> bool:
        if self.addresses is not None and change.address not in self.addresses:
            return False
        names = (change.user, change.certificate, change.address, who(change))
        return not self.user or self.user in names or _unquoted(self.user) in names


def _unmapped(address: str) -> str:
    """Removes the prefix with which an IPv6 socket reports an IPv4 client."""
    return address.removeprefix("::ffff:") if "." in address else address


def _unquoted(name: str) -> str:
    with contextlib.suppress(ValueError):
        return unquote(name).decode() or name
    return name
