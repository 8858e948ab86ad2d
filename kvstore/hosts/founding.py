"""Writes the first records of a managed cluster, and refounds it after a recovery.

Functions raise HostsError, CertsError and ClientError.
"""

import asyncio
import secrets
import time
from collections.abc import Mapping
from dataclasses import replace

from kvstore import client as aio
from kvstore.certs.authority import Authority
from kvstore.certs.directory import Directory
from kvstore.certs.rotation import next_stage
from kvstore.certs.settings import Ports
from kvstore.hosts import admission, credentials, issued, pem, removal, store, users, vault
from kvstore.hosts.application import Applicant, verify
from kvstore.hosts.enrollment import enroll
from kvstore.hosts.records import (
    CLUSTER_KEY,
    MEMBER,
    SETTINGS_KEY,
    STATUSES,
    Cluster,
    Fleet,
    HostsError,
    encode_settings,
    fingerprint,
)
from kvstore.pb.hosts_pb2 import EnrollResponse


async def create(
    client: aio.Client,
    authority: Authority,
    secret: str,
    proxy_secret: str,
    ports: Ports,
    settings: Mapping[str, str],
    archive: Mapping[str, str],
) -> None:
    """Stores the CA and the settings of a new cluster, unless an interrupted call has stored them."""
    cluster = _cluster(authority, (pem.of_certificates(authority.certificate),), ports)
    values = _first_values(
        replace(cluster, was_adopted=False), authority, secret, proxy_secret, settings, archive
    )
    fleet = await store.load(client)
    if fleet.cluster is None:
        await store.commit(client, fleet, values)


async def import_ca(
    client: aio.Client,
    certs: Directory,
    secret: str,
    proxy_secret: str,
    ports: Ports,
    settings: Mapping[str, str],
    archive: Mapping[str, str],
) -> Cluster:
    """Stores the CA of a directory and the settings. If the cluster is already managed, this only checks the secret."""
    while (fleet := await store.load(client)).cluster is None:
        if (stage := next_stage(certs)) != "start":
            raise HostsError(
                f"a CA rotation is in progress: continue it with `kvctl certs rotate-ca {stage}` first"
            )
        authority = certs.authority()
        cluster = _cluster(authority, tuple(map(pem.of_certificates, certs.trusted())), ports)
        await issued.publish(client, certs, certs.holders())
        await store.commit(
            client, fleet, _first_values(cluster, authority, secret, proxy_secret, settings, archive)
        )
    vault.check_secret(fleet, secret)
    return fleet.managed()


def _cluster(authority: Authority, trusted: tuple[str, ...], ports: Ports) -> Cluster:
    signer = fingerprint(pem.of_certificates(authority.certificate))
    return Cluster(
        uid=secrets.token_hex(16),
        trusted=trusted,
        signer=signer,
        client_port=ports.client,
        peer_port=ports.peer,
    )


def _first_values(
    cluster: Cluster,
    authority: Authority,
    secret: str,
    proxy_secret: str,
    settings: Mapping[str, str],
    archive: Mapping[str, str],
) -> dict[str, bytes]:
    return {
        CLUSTER_KEY: cluster.encode(),
        SETTINGS_KEY: encode_settings({name: value for name, value in settings.items() if value}),
        **vault.sealed_ca_key(secret, authority),
        **vault.sealed(secret, store.PROXY_SECRET_KEY, proxy_secret.encode()),
        **(vault.sealed(secret, store.ARCHIVE_KEY, encode_settings(archive)) if archive else {}),
    }


async def replace_ca(
    client: aio.Client, secret: str, authority: Authority, values: Mapping[str, bytes]
) -> None:
    """Makes a CA the only one, without a rotation, and writes `values` in the same transaction. `secret` encrypts the
    CA's key. Every other certificate and token of the cluster stops working."""
    fleet, certificate = await store.load(client), pem.of_certificates(authority.certificate)
    cluster = replace(
        fleet.managed(),
        trusted=(certificate,),
        signer=fingerprint(certificate),
        next_signer="",
        rotation_target="",
    )
    changes: dict[str, bytes | None] = {key: None for key in fleet.values if key.startswith(store.CA_KEYS)}
    changes |= {CLUSTER_KEY: cluster.encode(), **vault.sealed_ca_key(secret, authority), **values}
    if not await store.commit(client, fleet, changes):
        raise HostsError("the cluster's records have changed meanwhile: repeat the command")


async def enroll_locally(client: aio.Client, secret: str, applicant: Applicant) -> EnrollResponse:
    """Enrolls a member host on the authority of `client`. If the cluster has one member, it becomes this host's."""
    await users.add_shared_roles(client)
    return await enroll(client, secret, None, applicant.request(), asyncio.Lock())


def issue_offline(fleet: Fleet, secret: str, applicant: Applicant) -> EnrollResponse:
    """Returns the certificates and settings of a cluster's only member host, without changing the store."""
    host_id, application = verify(applicant.request())
    host = admission.plain_record(host_id, application, fleet, int(time.time()))
    return credentials.issue(
        fleet, secret, admission.with_member_urls(host, application, fleet), application, []
    )


async def start_generation(
    client: aio.Client, secret: str, applicant: Applicant, after: int = 0
) -> EnrollResponse:
    """Makes this host the only member host of a recovered one-member cluster, in a generation above `after`."""
    host_id, _ = verify(applicant.request())
    if (count := len(await store.members(client))) != 1:
        raise HostsError(f"the cluster has {count} members, but a recovered cluster must have one")
    while True:
        fleet = await store.load(client)
        vault.check_secret(fleet, secret)
        former = [host for host in fleet.hosts.values() if host.role == MEMBER and host.id != host_id]
        for host in former:
            await removal.demote(client, fleet, host)
        cluster = replace(fleet.managed(), generation=max(fleet.managed().generation, after) + 1)
        if not former and await store.commit(client, fleet, {CLUSTER_KEY: cluster.encode()}):
            break
    # Members whose hosts never joined still have their certificates from before the adoption.
    revoked = await users.revoked(client)
    old_members = [label for label in fleet.accepted(revoked, time.time()) if label.startswith("members/")]
    await users.revoke(client, old_members, users.issued_so_far_s(old_members, revoked))
    await client.delete(STATUSES, prefix=True)
    return await enroll_locally(client, secret, applicant)
