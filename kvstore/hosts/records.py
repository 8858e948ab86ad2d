"""The stored format "Host records 1": JSON objects below /kvstore/hosts/. Pure.

    cluster           Cluster; hosts can read it
    settings          the settings of all hosts, by name; hosts can read them
    records/ID        Host; that host can read it
    status/ID         HostStatus; that host writes it with a lease, so it is untrusted input
    members/ID        a hash of the member list, which that member host writes with a lease; hosts can read it
    removed           Host; the last one to be removed, so that a repeated removal is told from a mistyped name
    tokens/ID         TokenRecord
    issued/LABEL      Issued
    private/NAME      encrypted values (vault.py)

Fields are only ever added, and readers ignore those that they do not know.
"""

import binascii
import contextlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Self
lazy import hashlib

ROOT = "/kvstore/hosts/"
CLUSTER_KEY, SETTINGS_KEY = f"{ROOT}cluster", f"{ROOT}settings"
RECORDS, STATUSES, TOKENS = f"{ROOT}records/", f"{ROOT}status/", f"{ROOT}tokens/"
ISSUED, PRIVATE = f"{ROOT}issued/", f"{ROOT}private/"
REMOVED_KEY, MEMBER_LISTS = f"{ROOT}removed", f"{ROOT}members/"
WITHOUT_STATUSES = (CLUSTER_KEY, SETTINGS_KEY, REMOVED_KEY, RECORDS, TOKENS, ISSUED, PRIVATE, MEMBER_LISTS)
"""All other keys and prefixes under ROOT."""
FORMAT = 1
PLAIN, MEMBER = "plain", "member"
_UNPRIVILEGED = ("host", "proxy", "announcer", "router")
IDENTITIES: dict[str, tuple[str, ...]] = {
    PLAIN: _UNPRIVILEGED,
    MEMBER: (*_UNPRIVILEGED, "admin", "member", "backup"),
}
"""The certificates that a host of each role has."""
STATUS_BYTES_MAX = 16 << 10
"""A larger status is ignored, so that one host cannot make every reader parse megabytes."""


class HostsError(Exception):
    """A request about hosts that cannot be carried out. The message is one line for the user."""


class Unavailable(HostsError):
    """A failure that may end without the operator's help, so the request should be repeated."""


class Refused(HostsError):
    """The cluster has rejected an enrollment, and would reject it again."""


class Removed(Refused):
    """The cluster has removed the host with this ID, and refuses the ID forever."""


@dataclass(frozen=True)
class Record:
    """A JSON object whose fields have the types of their defaults. A tuple holds strings."""

    def encode(self) -> bytes:
        return json.dumps({"format": FORMAT, **vars(self)}, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Returns the record that `data` encodes. Raises ValueError."""
        content, values = _object(data), dict[str, Any]()
        if content.get("format") != FORMAT:
            raise ValueError(f"expected format {FORMAT}")
        for spec in fields(cls):
            value = content.get(spec.name, spec.default)
            if isinstance(value, list) and all(isinstance(item, str) for item in value):
                value = tuple(value)
            if type(value) is not type(spec.default):
                raise ValueError(f'the field "{spec.name}" has the wrong type')
            values[spec.name] = value
        return cls(**values)


@dataclass(frozen=True)
class Cluster(Record):
    """What every host follows. CAs are named by their fingerprints."""

    uid: str = ""  # unlike the cluster ID, it survives a recovery
    generation: int = 1  # raised by each recovery
    trusted: tuple[str, ...] = ()  # one CA certificate each, in PEM
    signer: str = ""
    next_signer: str = ""  # the new CA, until the rotation ends
    rotation_target: str = ""  # the stage up to which the rotation may advance; it is kept afterward
    client_port: int = 2379
    peer_port: int = 2380
    was_adopted: bool = True  # whether its hosts have ever shared certificates; 0.3.0 adopted every cluster

    @property
    def bundle(self) -> str:
        """The content of ca.crt."""
        return "".join(self.trusted)

    @property
    def fingerprints(self) -> tuple[str, ...]:
        return tuple(map(fingerprint, self.trusted))


@dataclass(frozen=True)
class Host(Record):
    """An enrolled host."""

    id: str = ""
    name: str = ""
    address: str = ""
    role: str = PLAIN
    joined_s: int = 0  # Unix time
    member_id: str = ""  # hexadecimal
    peer_url: str = ""
    client_port: int = 0
    held: tuple[str, ...] = ()  # the labels of its certificates from before the adoption
    demoted_until_s: int = 0  # its admin and member certificates that start up to this Unix time are revoked

    @property
    def peer_port(self) -> int:
        return int(self.peer_url.rpartition(":")[2] or 0)

    @property
    def client_url(self) -> str:
        """The client URL of a member host."""
        return f"{self.peer_url.rpartition(':')[0]}:{self.client_port}"


@dataclass(frozen=True)
class HostStatus(Record):
    """What a running host reports about itself. CAs are named by their fingerprints."""

    version: str = ""
    trusted: tuple[str, ...] = ()  # the CAs that all of its identities trust
    issuer: str = ""  # the CA that has signed all of its certificates
    problem: str = ""
    is_rejected: bool = False  # the cluster refuses its enrollment or one of its identities
    is_member_down: bool = False  # the host should run a member, but that member does not work


@dataclass(frozen=True)
class TokenRecord(Record):
    """What a join token permits. A token without a record permits nothing."""

    id: str = ""
    role: str = PLAIN
    expires_s: int = 0  # Unix time
    issuer: str = ""


@dataclass(frozen=True)
class Issued(Record):
    """The newest certificate of a holder that is not a host. Times are Unix times, as in certs/ledger.py."""

    latest: int = 0
    key_replaced: int = 0
    expires_s: int = 0
    issuer: str = ""


@dataclass
class Fleet:
    """The keys below ROOT at one revision. `cluster` is None unless the cluster is managed."""

    revision: int = 0
    cluster: Cluster | None = None
    settings: dict[str, str] = field(default_factory=dict)
    hosts: dict[str, Host] = field(default_factory=dict)
    statuses: dict[str, HostStatus] = field(default_factory=dict)
    tokens: dict[str, TokenRecord] = field(default_factory=dict)
    issued: dict[str, Issued] = field(default_factory=dict)
    removed: Host | None = None
    values: dict[str, bytes] = field(default_factory=dict)  # by key, without the leased keys

    @classmethod
    def parse(cls, pairs: Iterable[tuple[bytes, bytes]], revision: int = 0) -> Fleet:
        """Returns the fleet that these keys and values describe. Invalid values count as missing."""
        fleet = cls(revision)
        for key, value in pairs:
            with contextlib.suppress(ValueError):
                fleet._add(key.decode(), value)
        return fleet

    def _add(self, key: str, value: bytes) -> None:
        if key.startswith(STATUSES):
            if len(value) <= STATUS_BYTES_MAX:
                self.statuses[key.removeprefix(STATUSES)] = HostStatus.decode(value)
        elif key.startswith(ROOT) and not key.startswith(MEMBER_LISTS):
            self.values[key] = value
        if key == CLUSTER_KEY:
            cluster = Cluster.decode(value)
            self.cluster = cluster if cluster.signer in cluster.fingerprints else None
        elif key == SETTINGS_KEY:
            self.settings = decode_settings(value)
        elif key == REMOVED_KEY:
            self.removed = Host.decode(value)
        elif key.startswith(RECORDS):
            self.hosts[key.removeprefix(RECORDS)] = Host.decode(value)
        elif key.startswith(TOKENS):
            self.tokens[key.removeprefix(TOKENS)] = TokenRecord.decode(value)
        elif key.startswith(ISSUED):
            self.issued[key.removeprefix(ISSUED)] = Issued.decode(value)

    def managed(self) -> Cluster:
        """Returns the cluster's record. Raises Unavailable if there is none."""
        if self.cluster is None:
            raise Unavailable(
                "the cluster does not manage its hosts: run `kvctl host adopt` on the host that has the CA key"
            )
        return self.cluster

    def accepted(self, revoked: Mapping[str, int], now_s: float) -> list[str]:
        """Returns the labels in `issued` whose certificates the cluster accepts at this Unix time."""
        trusted = self.managed().fingerprints
        return sorted(
            label
            for label, entry in self.issued.items()
            if entry.issuer in trusted and entry.expires_s > now_s and entry.latest > revoked.get(label, 0)
        )


def encode_settings(settings: Mapping[str, str]) -> bytes:
    return json.dumps(dict(settings), sort_keys=True).encode()


def decode_settings(data: bytes) -> dict[str, str]:
    """Returns settings by name. Raises ValueError."""
    return {name: value for name, value in _object(data).items() if isinstance(value, str)}


def fingerprint(pem: str) -> str:
    """Returns the SHA-256 hash of one PEM certificate in hexadecimal. Raises ValueError."""
    body = "".join(line for line in pem.splitlines() if not line.startswith("-----"))
    return hashlib.sha256(binascii.a2b_base64(body)).hexdigest()


def label(identity: str, host_id: str) -> str:
    """Returns the label by which one of a host's certificates is revoked."""
    return f"members/host-{host_id}" if identity == "member" else f"clients/{identity}-{host_id}"


def _object(data: bytes) -> dict[str, Any]:
    with contextlib.suppress(RecursionError):
        if isinstance(content := json.loads(data), dict):
            return content
    raise ValueError("expected a JSON object")
