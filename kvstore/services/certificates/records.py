"""The keys and values that hold the certificates of sites. Pure.

    /kvstore/certificates/issued/NAME/CA    Certificate, obtained from a CA
    /kvstore/certificates/supplied/NAME     Certificate, from a user's files; NAME may be a wildcard
    /kvstore/certificates/orders/NAME/CA    Order: the attempt in progress, the backoff and the last error
    /kvstore/certificates/locks/NAME/CA     empty; attached to the lease of the proxy that works on the order
    /kvstore/certificates/accounts/CA       Account
    /kvstore/certificates/authority         Preference: the CA of the proxy that started last

CA is derived from the URL of the ACME directory, so proxies that use different CAs never overwrite each other's keys.

A value is a JSON object with "version": 1 and the fields of its class. A field named X_ms is stored as X, in RFC 3339.
Fields with their default value are omitted, and readers ignore unknown fields. A private key is stored as encrypted
PKCS #8 in base64. The key's password is the proxies' secret, which `secret_id` identifies.
"""

import ipaddress
import json
import re
from collections import Counter
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, NamedTuple

from kvstore.catalog.instance import format_time

ROOT = "/kvstore/certificates/"
VERSION = 1
AUTHORITY_KEY = f"{ROOT}authority".encode()
MAX_SUCCESSOR_LEAD_MS = 15 * 24 * 3600 * 1000
"""The earliest that a supplied certificate is replaced, in milliseconds before its expiry. The tools that renew such
certificates usually start 30 days before the expiry, and should go first."""


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate chain with its private key. Times are in milliseconds of Unix time."""

    chain: str = ""  # PEM
    key: str = ""
    secret_id: str = ""
    not_before_ms: int = 0
    not_after_ms: int = 0
    obtained_ms: int = 0  # when the certificate was downloaded, or when its file was loaded
    renewal_id: str = ""  # its identifier for renewal information (RFC 9773, 4.1)

    @property
    def recency(self) -> tuple[int, int]:
        """A sort key. Of several certificates for one name, the greatest is the most recent."""
        return self.not_before_ms, self.obtained_ms

    @property
    def successor_ms(self) -> int:
        """The time from which a supplied certificate needs a successor."""
        return self.not_after_ms - min((self.not_after_ms - self.not_before_ms) // 6, MAX_SUCCESSOR_LEAD_MS)

    def is_valid(self, now_ms: int) -> bool:
        return self.not_before_ms <= now_ms < self.not_after_ms


@dataclass(frozen=True, slots=True)
class Order:
    """The state of obtaining and renewing one certificate. Times are in milliseconds of Unix time."""

    url: str = ""  # the URL of the ACME order in progress, which any proxy can resume
    key: str = ""  # the private key for that order
    secret_id: str = ""
    challenge: str = ""  # the response to the order's HTTP challenge: TOKEN.THUMBPRINT
    rejections: int = 0  # consecutive orders that the CA has rejected
    rejected_ms: tuple[int, ...] = ()  # the times of the latest rejections, even if a success has followed
    outages: int = 0  # consecutive attempts on which the CA was unavailable
    retry_ms: int = 0  # no attempt starts before this time
    error: str = ""  # why the last attempt failed; "" after a success
    renew_ms: int = 0  # the renewal time that the CA suggests; 0 if it suggests none
    check_ms: int = 0  # when to ask the CA for a renewal time again
    updated_ms: int = 0
    cause: str = ""  # what `error` is charged to: a value of schedule.Cause, or "" if that is unknown
    requested: bool = False  # whether an operator has asked for a new certificate
    account: str = ""  # the URL of the account that owns the order in progress
    stage: str = ""  # how far that order has come: "pending", "finalized" or "valid"
    stalls: int = 0  # attempts on which the CA did not find or did not finish that order
    addresses: str = ""  # what the name resolved to at the last rejection, separated by spaces
    reached: bool = False  # whether a request for the name reached a proxy at that time
    failed_checks: int = 0  # consecutive requests for a renewal time that have failed
    placeholder: str = ""  # a self-signed certificate for `key` (PEM), for challenges over HTTPS


@dataclass(frozen=True, slots=True)
class Account:
    """An ACME account, and the backoff that all its orders share. Times are in milliseconds of Unix time."""

    key: str = ""
    secret_id: str = ""
    url: str = ""  # "" until the key is registered
    replaced_ms: int = 0  # when the key replaced one that the CA no longer accepted
    failures: int = 0  # consecutive pauses
    retry_ms: int = 0  # no attempt for any name starts before this time
    error: str = ""  # the reason for the pause; "" once the CA has processed an order
    cause: str = ""  # what `error` is charged to: a value of schedule.Cause


@dataclass(frozen=True, slots=True)
class Preference:
    """The CA whose certificates are served by proxies that have no CA in their configuration."""

    authority: str = ""


class Site(NamedTuple):
    """A host name together with the CA that certifies it."""

    name: str
    authority: str

    def key(self, kind: str) -> bytes:
        """Returns the site's key under "issued", "orders" or "locks"."""
        return f"{ROOT}{kind}/{self.name}/{self.authority}".encode()


def supplied_key(name: str) -> bytes:
    return f"{ROOT}supplied/{name}".encode()


def account_key(authority: str) -> bytes:
    return f"{ROOT}accounts/{authority}".encode()


def authority_name(directory_url: str) -> str:
    """Returns the name that stands for a CA in keys, such as ca.example-directory."""
    return re.sub(r"[^a-z0-9.]+", "-", directory_url.lower().partition("://")[2]).strip("-")


def is_certifiable(host: str) -> bool:
    """Returns whether a host needs a certificate. IP addresses and localhost are served over plain HTTP."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return bool(host) and not host.startswith("[") and host.rpartition(".")[2] != "localhost"
    return False


def covering_names(host: str) -> tuple[str, ...]:
    """Returns the names in a certificate that would be valid for a host, the more specific first."""
    label, dot, parent = host.partition(".")
    return (host, f"*.{parent}") if dot and label not in ("", "*") else (host,)


def encode[Record: (Certificate, Order, Account, Preference)](record: Record) -> bytes:
    """Returns a record's value in the store."""
    document: dict[str, Any] = {"version": VERSION}
    for attribute in fields(record):
        value: Any = getattr(record, attribute.name)
        if value != attribute.default:
            if attribute.name.endswith("_ms"):
                value = [*map(format_time, value)] if isinstance(value, tuple) else format_time(value)
            document[attribute.name.removesuffix("_ms")] = value
    return json.dumps(document, separators=(",", ":")).encode()


def decode[Record: (Certificate, Order, Account, Preference)](kind: type[Record], value: bytes) -> Record:
    """Returns the record with this value. Raises ValueError."""
    try:
        document = json.loads(value)
    except ValueError, RecursionError:
        raise ValueError("the value is not JSON") from None
    if not isinstance(document, dict) or "version" not in document:
        raise ValueError("the value is not a JSON object with a version")
    arguments: dict[str, Any] = {}
    for attribute in fields(kind):
        if (name := attribute.name.removesuffix("_ms")) in document:
            item = document[name]
            if name != attribute.name:
                item = tuple(map(_parse_time, item)) if isinstance(item, list) else _parse_time(item)
            if type(item) is not type(attribute.default) or (isinstance(item, int) and item < 0):
                raise ValueError(f"the field {name} is invalid")
            arguments[attribute.name] = item
    return kind(**arguments)


def _parse_time(text: object) -> int:
    if not isinstance(text, str) or (moment := datetime.fromisoformat(text)).tzinfo is None:
        raise ValueError(f"{text!r} is not a time in RFC 3339")
    return round(moment.timestamp() * 1000)


class Stored[Record: (Certificate, Order, Account, Preference)](NamedTuple):
    """A record with the revision at which it was last written."""

    record: Record
    revision: int


class Candidate(NamedTuple):
    """A certificate that could be served for a host."""

    source: str  # "supplied", or the name of the CA
    certificate: Certificate


@dataclass(slots=True)
class Records:
    """The decoded keys under ROOT. `issued` and `orders` are indexed by host name, and then by CA."""

    supplied: dict[str, Stored[Certificate]] = field(default_factory=dict)
    issued: dict[str, dict[str, Stored[Certificate]]] = field(default_factory=dict)
    orders: dict[str, dict[str, Stored[Order]]] = field(default_factory=dict)
    accounts: dict[str, Stored[Account]] = field(default_factory=dict)
    locks: set[Site] = field(default_factory=set)
    authority: str = ""  # the preferred CA; "" if it is unknown
    secret_ids: Counter[str] = field(default_factory=Counter, compare=False)
    """The number of accounts and certificates that each secret encrypts, as maintained by put() and delete()."""
    # Only a proxy knows the following supplied certificates (selection.py).
    files: dict[str, Certificate] = field(default_factory=dict)  # from its own files
    withdrawn: dict[str, Certificate] = field(default_factory=dict)  # no longer supplied, but unexpired

    def put(self, key: bytes, value: bytes, revision: int) -> None:
        """Applies a write. Unknown keys are ignored. For an invalid value, stores an empty record with the key's
        revision, so that a proxy can overwrite the key, and then raises ValueError.
        """
        self._count_secret(key, -1)
        try:
            self._put(key, value, revision)
        except ValueError:
            self._put(key, encode(Order()), revision)
            raise
        self._count_secret(key, 1)

    def _count_secret(self, key: bytes, change: int) -> None:
        match _split(key):
            case ["supplied", name] if name in self.supplied:
                secret_id = self.supplied[name].record.secret_id
            case ["issued", name, authority]:
                secret_id = self.certificate(Site(name, authority)).record.secret_id
            case ["accounts", authority] if authority in self.accounts:
                secret_id = self.accounts[authority].record.secret_id
            case _:
                return
        if secret_id:
            self.secret_ids[secret_id] += change
            if self.secret_ids[secret_id] <= 0:
                del self.secret_ids[secret_id]

    def _put(self, key: bytes, value: bytes, revision: int) -> None:
        match _split(key):
            case ["supplied", name]:
                self.supplied[name] = Stored(decode(Certificate, value), revision)
            case ["issued", name, authority]:
                self.issued.setdefault(name, {})[authority] = Stored(decode(Certificate, value), revision)
            case ["orders", name, authority]:
                self.orders.setdefault(name, {})[authority] = Stored(decode(Order, value), revision)
            case ["accounts", authority]:
                self.accounts[authority] = Stored(decode(Account, value), revision)
            case ["locks", name, authority]:
                self.locks.add(Site(name, authority))
            case ["authority"]:
                self.authority = decode(Preference, value).authority

    def delete(self, key: bytes) -> None:
        self._count_secret(key, -1)
        match _split(key):
            case ["supplied", name]:
                self.supplied.pop(name, None)
            case ["issued" | "orders" as kind, name, authority]:
                by_name = self.issued if kind == "issued" else self.orders
                by_name.get(name, {}).pop(authority, None)
                if not by_name.get(name):
                    by_name.pop(name, None)
            case ["accounts", authority]:
                self.accounts.pop(authority, None)
            case ["locks", name, authority]:
                self.locks.discard(Site(name, authority))
            case ["authority"]:
                self.authority = ""

    def certificate(self, site: Site) -> Stored[Certificate]:
        """Returns a site's issued certificate. If there is none, the result has no chain."""
        return self.issued.get(site.name, {}).get(site.authority) or Stored(Certificate(), 0)

    def order(self, site: Site) -> Stored[Order]:
        return self.orders.get(site.name, {}).get(site.authority) or Stored(Order(), 0)

    def supplied_for(self, host: str) -> list[Certificate]:
        """Returns the supplied certificates for a host: the proxy's own first, and an exact name before a wildcard."""
        names = covering_names(host)
        own = [self.files[name] for name in names if name in self.files]
        return own + [self.supplied[name].record for name in names if name in self.supplied]

    def candidates(self, host: str, now_ms: int, authority: str = "") -> list[Candidate]:
        """Returns the certificates for a host with their sources, the best first. `authority` overrides the preferred
        CA. Valid certificates precede all others, and then the order is:

        1. supplied certificates that need no successor yet;
        2. the preferred CA's certificate;
        3. the other supplied certificates, and then the withdrawn ones;
        4. the certificates of other CAs, the latest first.
        """
        preferred = authority or self.authority
        supplied = [(1 if now_ms < found.successor_ms else 3, found) for found in self.supplied_for(host)]
        supplied += [(3, self.withdrawn[name]) for name in covering_names(host) if name in self.withdrawn]
        ranked = [
            ((not found.is_valid(now_ms), rank, 0), Candidate("supplied", found)) for rank, found in supplied
        ]
        for source, (found, _) in self.issued.get(host, {}).items():
            # The start of the validity is ignored, because the CA's clock may be ahead of this host's.
            rank = 2 if preferred in ("", source) else 4
            ranked.append(
                ((found.not_after_ms <= now_ms, rank, -found.obtained_ms), Candidate(source, found))
            )
        ranked.sort(key=lambda entry: entry[0])
        return [candidate for _, candidate in ranked if candidate.certificate.chain]


def name_in_key(key: bytes) -> str:
    """Returns the host name to which a key belongs, or "" if it belongs to none."""
    kind, *rest = _split(key)
    return rest[0] if rest and kind in ("issued", "supplied", "orders", "locks") else ""


def _split(key: bytes) -> list[str]:
    return key.decode(errors="replace").removeprefix(ROOT).split("/")
