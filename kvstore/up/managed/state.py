"""The content of host.json, in which a managed host records who it is."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class HostState:
    """A host's place in its cluster. Until the first enrollment has succeeded, `id` is empty."""

    cluster: str  # the cluster's UID
    id: str = ""
    name: str = ""
    address: str = ""
    role: str = ""
    generation: int = 0
    seeds: list[str] = field(default_factory=list)  # the client URLs from the latest token
    member: dict[str, str] = field(
        default_factory=dict
    )  # the member's ETCD_* settings; empty without a member
    token: str = ""  # the ID of the token with which the host last enrolled
    member_id: int = 0
    issuer: str = ""  # the fingerprint of the CA that has signed the certificates
    renew_at: float = 0.0  # the Unix time at which the certificates are replaced; 0: never

    @property
    def client_url(self) -> str:
        """The client URL of the host's member, or ""."""
        return self.member.get("ETCD_ADVERTISE_CLIENT_URLS", "")

    @property
    def is_enrolled(self) -> bool:
        return bool(self.id)
