"""Makes a cluster managed, and refounds it after a recovery. Functions raise HostsError, CertsError and ClientError."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from kvstore import client as aio
from kvstore.certs.authority import Identity, new_key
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


async def import_ca(
    client: aio.Client,
    certs: Directory,
    secret: str,
    proxy_secret: str,
    ports: Ports,
    settings: Mapping[str, str] | None = None,
    archive: Mapping[str, str] | None = None,
) -> Cluster:
    """Stores the CA and the settings. If the cluster is already managed, this only checks the secret."""
    while (fleet := await store.load(client)).cluster is None:
        if (stage := next_stage(certs)) != "start":
            raise HostsError(
                f"a CA rotation is in progress: continue it with `kvctl certs rotate-ca {stage}` first"
            )
        authority = certs.authority()
        cluster = Cluster(
            uid=secrets.token_hex(16),
            trusted=tuple(map(pem.of_certificates, certs.trusted())),
            signer=fingerprint(pem.of_certificates(authority.certificate)),
            client_port=ports.client,
            peer_port=ports.peer,
        )
        await issued.publish(client, certs, certs.holders())
        values = {
            CLUSTER_KEY: cluster.encode(),
            SETTINGS_KEY: encode_settings({name: value for name, value in (settings or {}).items() if value}),
            **vault.sealed(secret, store.CA_KEYS + cluster.signer, pem.of_key(authority.key).encode()),
            **vault.sealed(secret, store.PROXY_SECRET_KEY, proxy_secret.encode()),
            **(vault.sealed(secret, store.ARCHIVE_KEY, encode_settings(archive)) if archive else {}),
        }
        await store.commit(client, fleet, values)
    vault.authority(fleet, secret)
    return fleet.managed()


async def enroll_locally(client: aio.Client, secret: str, applicant: Applicant) -> EnrollResponse:
    """Enrolls a member host on the authority of `client`. If the cluster has one member, it becomes this host's."""
    await users.add_shared_roles(client)
    return await enroll(client, secret, None, applicant.request(), asyncio.Lock())


async def revoke_shared(
    client: aio.Client, labels: Sequence[str] = (*issued.SHARED, "clients/root", "members/local")
) -> None:
    """Revokes the certificates with which a new cluster was set up."""
    await users.revoke(client, labels, users.issued_so_far_s(labels, await users.revoked(client)))


def issue_offline(fleet: Fleet, secret: str, applicant: Applicant) -> EnrollResponse:
    """Returns the certificates and settings of a cluster's only member host, without changing the store."""
    host_id, application = verify(applicant.request())
    host = admission.plain_record(host_id, application, fleet, int(time.time()))
    return credentials.issue(
        fleet, secret, admission.with_member_urls(host, application, fleet), application, []
    )


def root_credentials(fleet: Fleet, secret: str) -> tuple[str, str]:
    """Returns a certificate and key of root in PEM, for use in memory. Revocations of root do not cover them."""
    authority, key, start = (
        vault.authority(fleet, secret),
        new_key(),
        datetime.now(UTC) - timedelta(minutes=1),
    )
    certificate = authority.issue(
        Identity.of_user("root"), key, timedelta(days=365), is_server=False, start=start
    )
    return pem.of_certificates(certificate, *authority.intermediates), pem.of_key(key)


async def start_generation(
    client: aio.Client, secret: str, applicant: Applicant, after: int = 0
) -> EnrollResponse:
    """Makes this host the only member host of a recovered one-member cluster, in a generation above `after`."""
    host_id, _ = verify(applicant.request())
    if (count := len(await store.members(client))) != 1:
        raise HostsError(f"the cluster has {count} members, but a recovered cluster must have one")
    while True:
        fleet = await store.load(client)
        vault.authority(fleet, secret)
        former = [host for host in fleet.hosts.values() if host.role == MEMBER and host.id != host_id]
        for host in former:
            await removal.demote(client, fleet, host)
        cluster = replace(fleet.managed(), generation=max(fleet.managed().generation, after) + 1)
        if not former and await store.commit(client, fleet, {CLUSTER_KEY: cluster.encode()}):
            break
    # Members whose hosts never joined still have their certificates from before the adoption.
    old_members = [
        label
        for label in fleet.accepted(await users.revoked(client), time.time())
        if label.startswith("members/")
    ]
    await revoke_shared(client, old_members)
    await client.delete(STATUSES, prefix=True)
    return await enroll_locally(client, secret, applicant)
