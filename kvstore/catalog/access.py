"""The access rules of a private instance: an address list, passwords, and exemptions from them. Pure."""

import contextlib
import hashlib
import ipaddress
import re
from dataclasses import dataclass

from kvstore.shared.addresses import parse_network

ALLOW_ALL = "all"  # the value of `allow` that declares that there is no address list
MAX_ENTRIES = 100
"""The most entries in one list. The proxy may compare each of them for each request."""
SITE_USER = re.compile(r"[A-Za-z0-9._@-]{1,64}")
PASSWORD_ENTRY = re.compile(rf"{SITE_USER.pattern}:sha256-[0-9a-f]{{64}}")
_EXEMPT_PATH = re.compile(r"(?:/(?!\.(?:/|$))[A-Za-z0-9._~:@+=-]+)+")


@dataclass(frozen=True, slots=True)
class Access:
    """Who may send requests to an instance. A request must satisfy each list that is not empty."""

    allow: tuple[str, ...] = ()  # addresses and networks
    passwords: tuple[str, ...] = ()  # each matches PASSWORD_ENTRY
    no_password: tuple[str, ...] = ()  # the paths, addresses and networks that need no password


def password_entry(login: bytes) -> str:
    """Returns the stored form of USER:PASSWORD. A fast hash suffices, because kvctl generates the password."""
    user = login.partition(b":")[0].decode(errors="replace")
    return f"{user}:sha256-{hashlib.sha256(login).hexdigest()}"


def split_entries(text: str) -> tuple[str, ...]:
    """Returns the distinct entries of a comma-separated list, sorted so that equal rules compare equal."""
    return tuple(sorted({part.strip() for part in text.split(",")} - {""}))


def plain_spelling(entry: str) -> str:
    """Returns an entry of an address list without a port, brackets or a mapping into IPv6, which not every reader of
    the list understands. Any other entry is returned unchanged."""
    try:
        network = parse_network(entry)
    except ValueError:
        return entry
    with contextlib.suppress(ValueError):
        if ipaddress.ip_network(entry) == network:
            return entry
    return str(network if "/" in entry else network.network_address)


def allow_problem(entries: tuple[str, ...]) -> str:
    """Returns why an address list is invalid, or ""."""
    for entry in entries:
        try:
            ipaddress.ip_network(entry)
        except ValueError:
            return f"{entry!r} is not an address such as 203.0.113.7, or the start of a network such as 10.0.0.0/8"
    return _size_problem(entries)


def passwords_problem(entries: tuple[str, ...]) -> str:
    """Returns why a list of passwords is invalid, or "". The text quotes no entry, which may be a plain password."""
    if not all(map(PASSWORD_ENTRY.fullmatch, entries)):
        return "expected USER:sha256-HASH, as printed by `kvctl services password USER`"
    return _size_problem(entries)


def exemptions_problem(entries: tuple[str, ...]) -> str:
    """Returns why a list of exemptions from the password is invalid, or ""."""
    for entry in entries:
        if entry == "/":
            return "'/' would exempt every request; list longer paths, or remove the password"
        if entry.startswith("/"):
            if ".." in entry or not _EXEMPT_PATH.fullmatch(entry):
                return (
                    f"{entry!r} is not a plain path such as /webhooks, which also covers the paths under it; "
                    "omit wildcards, queries, escapes and dot segments"
                )
        elif allow_problem((entry,)):
            return (
                f"{entry!r} is not a path such as /webhooks, an address such as 203.0.113.7, or the start of a "
                "network such as 10.0.0.0/8"
            )
    return _size_problem(entries)


def _size_problem(entries: tuple[str, ...]) -> str:
    return f"there are more than {MAX_ENTRIES} entries" if len(entries) > MAX_ENTRIES else ""
