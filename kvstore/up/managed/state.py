"""The content of host.json, in which a managed host records who it is."""

from dataclasses import dataclass, field

from kvstore.hosts.records import Cluster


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
    member: dict[str, str] = field(default_factory=dict)  # its ETCD_* settings; empty without a member
    token: str = ""  # the ID of the token with which the host last enrolled
    member_id: int = 0
    issuer: str = ""  # the fingerprint of the CA that has signed the certificates

    @property
    def client_url(self) -> str:
        """The client URL of the host's member, or ""."""
        return self.member.get("ETCD_ADVERTISE_CLIENT_URLS", "")

    def objection(self, cluster: Cluster) -> str:
        """Returns why the host must not follow this record of its cluster, or "" if it may."""
        if cluster.uid != self.cluster:
            return "belongs to another cluster"
        if cluster.generation < self.generation:
            return "is from before a recovery"
        if self.issuer not in cluster.fingerprints:
            return "does not trust the CA of this host's certificates"
        return ""
