"""Carries out an enrollment: the record, the member, the users, and finally the certificates.

Every step can be repeated. The record is written first, so that a removal finds whatever an interrupted enrollment
has left. The revocations are read last, so that a concurrent removal always wins.
"""

import asyncio
import time
from dataclasses import replace

from kvstore import client as aio
from kvstore.certs.names import CertsError
from kvstore.client.rpc import methods
from kvstore.hosts import admission, credentials, removal, store, users, vault
from kvstore.hosts.application import verify
from kvstore.hosts.records import CLUSTER_KEY, MEMBER, RECORDS, TOKENS, Fleet, Host, Refused, Removed, label
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.hosts_pb2 import EnrollRequest, EnrollResponse, HostApplication
from kvstore.shared.certs_layout import is_join_name


async def enroll(
    client: aio.Client,
    secret: str,
    caller: str | None,
    request: EnrollRequest,
    lock: asyncio.Lock,
    cache: store.RecordCache | None = None,
) -> EnrollResponse:
    """Enrolls a host. `caller` is a verified common name, or None for an administrator. `lock` only saves concurrent
    enrollments from repeating their transactions. Raises HostsError and ClientError."""
    host_id, application = verify(request)
    async with lock:
        fleet, host, members = await _record(
            client, cache or store.RecordCache(), secret, caller, host_id, application
        )
    try:
        await users.add(client, host_id, credentials.identities(host, application))
    finally:
        if await users.revoked_forever(client, [label("host", host_id)]):
            await removal.purge(client, host)
            raise Removed(admission.REMOVED)
    try:
        return credentials.issue(fleet, secret, host, application, members)
    except CertsError as error:
        raise Refused(str(error)) from None


async def _record(
    client: aio.Client,
    cache: store.RecordCache,
    secret: str,
    caller: str | None,
    host_id: str,
    application: HostApplication,
) -> tuple[Fleet, Host, list[pb.Member]]:
    """Changes the record and the membership, one step at a time, until both agree with the application."""
    token_keys = [TOKENS + caller.removeprefix("join-")] if caller and is_join_name(caller) else []
    is_renewal = caller is not None and not is_join_name(caller)
    host = None
    while True:
        fleet, depends_on = await store.load_host(client, host_id) if is_renewal else Fleet(), [CLUSTER_KEY]
        # Only a new name or a peer URL can conflict with the other hosts.
        if host_id not in fleet.hosts or fleet.hosts[host_id].role == MEMBER:
            fleet = await cache.load(client, [RECORDS + host_id, *token_keys])
            depends_on += [RECORDS, *token_keys]
        now_s = int(time.time())
        members, revoked = await asyncio.gather(
            store.members(client), _revoked(client, fleet, caller, host_id)
        )
        vault.check_secret(fleet, secret)
        if host is not None and label("host", host_id) in revoked:
            await removal.purge(client, host)
        role = admission.role_for(caller, host_id, fleet, revoked, now_s)
        host = admission.plain_record(host_id, application, fleet, now_s)
        if role == MEMBER and is_renewal and store.member_of(host, members) is None:
            await removal.demote(client, fleet, host)  # A host cannot undo the removal of its member.
            continue
        if role == MEMBER:
            host = admission.member_record(caller, host, application, fleet, members)
        elif application.has_member_data and host_id not in fleet.hosts:
            raise Refused("this host has a member, so it needs a token from `kvctl host token --member`")
        change = {RECORDS + host_id: host.encode()}
        if not await store.commit(client, fleet, change, depends_on):
            continue
        member = store.member_of(host, members)
        if role == MEMBER and member is None:
            # A new voter is a learner until it has caught up, but does not count toward the limit for learners. A host
            # that never starts therefore neither blocks other hosts nor affects the quorum.
            await client.caller.write(methods.MEMBER_ADD, pb.MemberAddRequest(peerURLs=[host.peer_url]))
        elif member is not None and host.peer_url not in member.peerURLs:
            update = pb.MemberUpdateRequest(ID=member.ID, peerURLs=[host.peer_url])
            await client.caller.write(methods.MEMBER_UPDATE, update)
        else:
            until_s = max(host.demoted_until_s, revoked.get(label("admin", host_id), 0))
            return fleet, replace(host, demoted_until_s=until_s), members


async def _revoked(client: aio.Client, fleet: Fleet, caller: str | None, host_id: str) -> dict[str, int]:
    """Returns the revocations that concern an enrollment. Only a present or former member host needs the list of all
    roles, because its new certificates must start after a revocation whose time is unknown."""
    host = fleet.hosts.get(host_id, Host())
    roles = {host.role, *(token.role for token in fleet.tokens.values())}
    if caller is None or MEMBER in roles or host.demoted_until_s:
        return await users.revoked(client)
    return await users.revoked_forever(client, {label("host", host_id), f"clients/{caller}"})
