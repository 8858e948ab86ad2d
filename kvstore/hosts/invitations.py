"""Creates and revokes join tokens. Functions raise HostsError, CertsError and ClientError."""

import secrets
from collections.abc import Sequence
from datetime import timedelta

from kvstore import client as aio
from kvstore.certs.authority import Identity, new_key
from kvstore.hosts import pem, store, users, vault
from kvstore.hosts.records import CLUSTER_KEY, TOKENS, HostsError, TokenRecord, label
from kvstore.hosts.token import Token


async def create(
    client: aio.Client, secret: str, role: str, valid_for: timedelta, seeds: Sequence[str] = ()
) -> Token:
    """Returns a new token. Its seeds are the given URLs, followed by those of the present members."""
    token_id, key = secrets.token_hex(12), new_key()
    urls = tuple(
        dict.fromkeys([*seeds, *(url for member in await store.members(client) for url in member.clientURLs)])
    )
    while True:
        fleet = await store.load(client)
        cluster, authority = fleet.managed(), vault.authority(fleet, secret)
        certificate = authority.issue(Identity.of_user(f"join-{token_id}"), key, valid_for, is_server=False)
        record = TokenRecord(token_id, role, int(certificate.not_valid_after_utc.timestamp()), cluster.signer)
        if await store.commit(client, fleet, {TOKENS + token_id: record.encode()}, [CLUSTER_KEY]):
            chain = pem.of_certificates(certificate, *authority.intermediates)
            return Token(
                id=token_id,
                cluster_uid=cluster.uid,
                role=role,
                expires_s=record.expires_s,
                seeds=urls,
                trusted=cluster.bundle,
                certificate=chain,
                key=pem.of_key(key),
                generation=cluster.generation,
            )


async def revoke(client: aio.Client, token_id: str) -> None:
    """Revokes a token. The hosts that have joined with it stay."""
    if token_id not in (await store.load(client)).tokens and label(
        "join", token_id
    ) not in await users.revoked(client):
        raise HostsError("the cluster has no token with this ID: `kvctl host token --list` shows the IDs")
    await users.revoke(client, [label("join", token_id)])
    await client.delete(TOKENS + token_id)
