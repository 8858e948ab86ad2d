"""Issues the certificates, secrets and settings that a host's role entitles it to."""

from datetime import UTC, datetime, timedelta

from kvstore.certs.authority import Identity
from kvstore.certs.ledger import start_of
from kvstore.certs.names import Member
from kvstore.certs.settings import Ports, member_settings
from kvstore.hosts import pem, store, vault
from kvstore.hosts.application import public_key
from kvstore.hosts.records import IDENTITIES, MEMBER, Fleet, Host
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.hosts_pb2 import EnrollResponse, HostApplication

AS_LONG_AS_THE_CA = timedelta(days=36_500)
"""Revocation is immediate, whereas a short validity would strand a host that was off."""


def identities(host: Host, application: HostApplication) -> list[str]:
    """Returns the identities that the host has asked for and may have."""
    return [identity for identity in IDENTITIES[host.role] if identity in application.public_keys]


def issue(
    fleet: Fleet, secret: str, host: Host, application: HostApplication, members: list[pb.Member]
) -> EnrollResponse:
    """Returns the response for an enrolled host. Raises HostsError and CertsError."""
    cluster, authority = fleet.managed(), vault.authority(fleet, secret)
    own_member = store.member_of(host, members)
    others = [member for member in members if member != own_member]
    response = EnrollResponse(
        host_id=host.id,
        name=host.name,
        role=host.role,
        cluster_uid=cluster.uid,
        generation=cluster.generation,
        trusted=cluster.bundle,
        issuer=cluster.signer,
        proxy_secret=vault.proxy_secret(fleet, secret),
        endpoints=[url for member in others for url in member.clientURLs],
        settings=fleet.settings,
    )
    # The validity does not depend on this host's clock, which may be wrong.
    start = datetime.fromtimestamp(max(start_of(authority.certificate), host.demoted_until_s + 1), UTC)
    for name in identities(host, application):
        identity = Identity.of_user(f"{name}-{host.id}")
        if name == "member":
            identity = Identity.of_member(Member(f"host-{host.id}", (host.address,)))
        key = public_key(application.public_keys[name])
        certificate = authority.issue(
            identity, key, AS_LONG_AS_THE_CA, is_server=name == "member", start=start
        )
        response.certificates[name] = pem.of_certificates(certificate, *authority.intermediates)
    if host.role == MEMBER:
        member, ports = Member(host.name, (host.address,)), Ports(host.client_port, host.peer_port)
        peers = {host.name: host.peer_url}
        for other in others:
            name = other.name if other.name and other.name not in peers else f"{other.ID:x}"
            peers[name] = other.peerURLs[0]
        response.member_settings.update(member_settings(member, ports, peers))
        del response.member_settings["ETCD_CERTS_DIR"]
        response.endpoints.append(ports.client_url(member))
        response.cluster_secret = secret
        response.archive_settings.update(vault.archive(fleet, secret))
        response.member_id = own_member.ID if own_member else 0
    return response
