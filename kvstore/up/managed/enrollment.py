"""Makes the keys for an enrollment, and turns the cluster's reply into the host's directory.

Invariants: the ID key is on disk before it is used, so an interrupted enrollment is repeated as the same host. Other
keys are new, so an earlier copy of the directory has none of them. Operations raise CertsError, HostsError and OSError.
"""

import re
import socket
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from kvstore.hosts import joining
from kvstore.hosts.records import IDENTITIES, MEMBER, PLAIN, Unavailable
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed import kept_secrets, settings
from kvstore.up.managed.state import HostState

if TYPE_CHECKING:
    from kvstore.pb.hosts_pb2 import EnrollResponse


def default_name() -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname())[:48].strip("_.-") or "host"


def ports_of(member: Mapping[str, str]) -> tuple[int, int]:
    """Returns the client port and the peer port in a member's settings, or zeros if they have none."""
    client, peer = (
        urlsplit(member.get(name, "")).port or 0
        for name in ("ETCD_ADVERTISE_CLIENT_URLS", "ETCD_INITIAL_ADVERTISE_PEER_URLS")
    )
    return client, peer


def prepare(
    files: HostFiles, *, name: str, address: str, is_member: bool, ports: tuple[int, int] = (0, 0)
) -> joining.Applicant:
    """Returns the host's application, with new keys. `ports` are those for clients and peers; 0 keeps a port."""
    if not files.read(layout.ID_KEY):
        files.write(layout.ID_KEY, joining.new_key())
    keys = {each: joining.new_key() for each in IDENTITIES[MEMBER if is_member else PLAIN]}
    return joining.Applicant(
        files.read(layout.ID_KEY),
        keys,
        name or default_name(),
        address,
        client_port=ports[0],
        peer_port=ports[1],
        has_member_data=files.has_member_data,
    )


def install(files: HostFiles, reply: EnrollResponse, applicant: joining.Applicant) -> HostState:
    """Writes all files of an enrolled host except the member's data, and returns its new state."""
    old = files.state()
    if reply.cluster_uid == old.cluster and reply.generation < old.generation:
        raise Unavailable("the member that has responded was left behind by a recovery")
    member = dict(reply.member_settings)
    # A plain host can tell only from the proxy secret that the cluster's secret has changed.
    if member or reply.proxy_secret != files.read(layout.PROXY_SECRET).strip():
        kept_secrets.replace_current(files, reply.cluster_secret)
    if member:
        # These settings must never found a cluster, even if the member's data is lost.
        member.pop("ETCD_INITIAL_CLUSTER_TOKEN", None)
        member["ETCD_INITIAL_CLUSTER_STATE"] = "existing"
        if _is_same_member(old, reply) and files.has_member_data:
            member = old.member  # A newer list of peers would restart all members during a rotation.
        else:
            settings.save_archive(files, reply.archive_settings)
    files.write(layout.PROXY_SECRET, f"{reply.proxy_secret}\n")
    settings.save(files, reply.settings)
    files.write_identities(applicant.keys, reply.certificates, reply.trusted)
    state = replace(
        old,
        cluster=reply.cluster_uid,
        id=reply.host_id,
        name=reply.name,
        address=applicant.address,
        role=reply.role,
        generation=reply.generation,
        member=member,
        member_id=reply.member_id,
        issuer=reply.issuer,
    )
    with files.locked():  # During an adoption, the agent of the unmanaged host writes the endpoints too.
        files.write_endpoints(reply.endpoints)
        files.write_state(state)
        files.write_endpoints(reply.endpoints)  # The context now names the identity of a managed host.
    files.remove(layout.NEW_KEYS)
    return state


def _is_same_member(old: HostState, reply: EnrollResponse) -> bool:
    return (old.member_id, old.generation) == (reply.member_id, reply.generation) and all(
        old.member.get(name) == value
        for name, value in reply.member_settings.items()
        if name.endswith("_URLS")
    )
