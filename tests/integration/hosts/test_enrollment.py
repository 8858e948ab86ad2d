"""The security rules of join tokens, host identities and removal, on real members."""

import asyncio
import contextlib
import functools
import itertools
import time
from dataclasses import replace
from datetime import timedelta

import pytest

from kvstore import client as aio
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.rpc import methods
from kvstore.hosts import channel, founding, invitations, joining, removal, store, users
from kvstore.hosts.records import (
    CLUSTER_KEY,
    IDENTITIES,
    MEMBER,
    PLAIN,
    RECORDS,
    REMOVED_KEY,
    SETTINGS_KEY,
    STATUSES,
    TOKENS,
    HostsError,
    Refused,
    Unavailable,
)
from kvstore.hosts.registrar import read_copy
from kvstore.member.api.access import RULES
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.integration.hosts.conftest import PROXY_SECRET, SECRET
from tools.launcher.programs import require_program

pytestmark = pytest.mark.slow


def tls_of(token, path):
    (path / "ca").write_text(token.trusted)
    (path / token.id).write_text(token.certificate + token.key)
    return aio.Tls(str(path / "ca"), str(path / token.id), str(path / token.id))


async def call(site, client, method, request):
    return await client.caller.at(parse_endpoints([site.url])[0], method, request)


async def remove(site, machine):
    fleet = await site.fleet()
    await removal.remove(site.admin, fleet, fleet.hosts[machine.id])


async def assert_revoked(machine, identities):
    for identity in identities:
        with pytest.raises(aio.ClientError, match="revoked"):
            await call(machine.site, await machine.client(identity), methods.STATUS, pb.StatusRequest())


async def http_status(tls, url, version):
    curl = await asyncio.create_subprocess_exec(
        *(
            require_program("curl"),
            "-s",
            "-m20",
            "--noproxy",
            "*",
            "-o/dev/null",
            "-w%{http_code}",
            version,
            url,
        ),
        *("--cacert", tls.ca_file, "--cert", tls.cert_file, "--key", tls.key_file),
        stdout=asyncio.subprocess.PIPE,
    )
    return int((await curl.communicate())[0])


async def test_a_token_permits_no_other_rpc_or_route(site):
    tls = tls_of(await site.token(MEMBER), site.path)
    client = await site.client(tls)
    for authentication in (methods.AUTH_ENABLE, methods.AUTH_DISABLE):
        await site.admin.caller.write(authentication, authentication.request())
        for path in RULES.keys() - {joining.ENROLL.path}:
            with pytest.raises(aio.Unimplemented):
                await call(site, client, methods.STATUS._replace(path=path), pb.StatusRequest())
    for route, version in itertools.product(("/version", "/metrics", "/health"), ("--http1.1", "--http2")):
        assert await http_status(site.first.tls("host"), site.url + route, version) == 200
        assert await http_status(tls, site.url + route, version) in (0, 405, 415)


async def test_an_expired_or_revoked_token_is_refused_even_on_an_open_connection(site):
    for ending in ("expired", "revoked"):
        token = await site.token()
        client = await site.client(tls_of(token, site.path))
        await call(site, client, joining.ENROLL, site.machine().applicant.request())
        if ending == "expired":
            record = replace((await site.fleet()).tokens[token.id], expires_s=int(time.time()))
            await site.admin.put(TOKENS + token.id, record.encode())
        else:
            await invitations.revoke(site.admin, token.id)
        with pytest.raises(aio.ClientError):
            await call(site, client, joining.ENROLL, site.machine().applicant.request())
        with pytest.raises(Refused, match=ending):
            await site.machine().join(token)
    with pytest.raises(Refused, match="expired"):
        await site.machine().join(await site.token(valid_for=timedelta(seconds=-5)))
    await site.first.registrar.upkeep()
    fleet = await site.fleet()
    assert (len(fleet.hosts), fleet.tokens) == (3, {})


async def test_a_plain_host_gets_no_higher_rights(site):
    token, first = replace(await site.token(), role=MEMBER), site.first
    web = await site.machine("first", held=["clients/root"]).join(token)
    for reply in (web.reply, (await web.renew()).reply):
        assert (reply.role, set(reply.certificates)) == (PLAIN, set(IDENTITIES[PLAIN]))
        assert not (reply.cluster_secret or reply.member_settings or reply.archive_settings)
        assert (reply.name, reply.proxy_secret) == (f"first-{web.id[:4]}", PROXY_SECRET)
    fleet = await site.fleet()
    assert not fleet.hosts[web.id].held
    for secret in (SECRET, PROXY_SECRET, "hunter2", "PRIVATE KEY"):
        assert secret.encode() not in b"".join(fleet.values.values())

    with pytest.raises(Refused, match="--member"):
        await joining.join(token, first.applicant)
    for identity, applicant in itertools.product(IDENTITIES[PLAIN], (web, first, site.machine())):
        if (identity, applicant) != ("host", web):
            with pytest.raises(Refused):
                await joining.renew(web.tls(identity), [site.url], applicant.applicant)
    request = site.machine().applicant.request()
    request.id_key = web.applicant.request().id_key
    with pytest.raises(aio.PermissionDenied, match="signature"):
        await call(site, await site.client(tls_of(token, site.path)), joining.ENROLL, request)

    own_status, allowed = STATUSES + web.id, set()
    for identity in IDENTITIES[PLAIN]:
        client = await web.client(identity)
        for key in (*fleet.values, own_status, STATUSES + first.id, "application"):
            with contextlib.suppress(aio.PermissionDenied):
                await client.get(key)
                allowed.add((identity, "get", key))
            with contextlib.suppress(aio.PermissionDenied):
                await client.put(key, "")
                allowed.add((identity, "put", key))
    readable = (CLUSTER_KEY, SETTINGS_KEY, RECORDS + web.id, own_status)
    assert allowed == {("host", "put", own_status), *(("host", "get", key) for key in readable)}


async def test_concurrent_and_repeated_joins_give_each_host_one_record(site, monkeypatch):
    # The registrar and all clients share this event loop, so a handshake waits for the work of all other joins. On a
    # busy machine, 55 at once would exceed the member's limit of ten seconds for a handshake.
    monkeypatch.setattr(aio, "Client", functools.partial(aio.Client, dial_timeout_s=channel.TIMEOUT_S))
    token, machines, slots = await site.token(), [site.machine() for _ in range(50)], asyncio.Semaphore(15)

    async def join(machine):
        async with slots:
            return await joining.join(token, machine.applicant)

    replies = await asyncio.gather(*map(join, machines[:5] + machines))
    names = {host.id: host.name for host in (await site.fleet()).hosts.values()}
    assert len(set(names.values())) == len(names) == 51
    assert all(names[reply.host_id] == reply.name for reply in replies)


async def test_removal_closes_streams_and_survives_the_deletion_of_all_keys(site):
    token, revoked_token = await site.token(), await site.token()
    web, other = await site.machine().join(token), await site.machine().join(token)
    await site.first.registrar.upkeep()
    before = await site.fleet()
    async with (await web.client("host")).watch(SETTINGS_KEY) as watch:
        await watch.created()
        await store.write_settings(site.admin, {"a": "c"})
        await watch.next(20)
        await remove(site, web)
        await store.write_settings(site.admin, {"a": "d"})
        with pytest.raises(aio.ClientError, match="revoked"):
            await watch.next(20)
    await assert_revoked(web, IDENTITIES[PLAIN])
    await invitations.revoke(site.admin, revoked_token.id)

    for prefix in (store.CA_KEYS, ""):
        await site.admin.delete(prefix, prefix=True)
        with pytest.raises(Unavailable):
            await other.renew()
        await site.first.registrar.upkeep()
        await other.renew()
    assert (await site.fleet()).values.keys() - {REMOVED_KEY} == before.values.keys() - {
        RECORDS + web.id,
        TOKENS + revoked_token.id,
    }
    with pytest.raises(Refused, match="was removed"):
        await web.join(token)


async def test_a_removal_wins_at_every_step_of_an_enrollment(site, monkeypatch):
    plain_token, member_token, users_before = await site.token(), await site.token(MEMBER), await site.users()
    for (module, name), skipped in [
        ((users, "add"), 0),
        *((step, n) for step in ((store, "commit"), (store.RecordCache, "load")) for n in (0, 1)),
    ]:
        web = await site.machine(address="127.0.0.2").join(plain_token)
        step, calls = getattr(module, name), itertools.count(-skipped)

        async def interrupted(*arguments, step=step, calls=calls, web=web):
            result = await step(*arguments)
            if next(calls) == 0:
                await remove(site, web)
            return result

        with monkeypatch.context() as patch, pytest.raises(Refused, match="was removed"):
            patch.setattr(module, name, interrupted)
            await web.join(member_token)
        assert list((await site.fleet()).hosts) == [site.first.id]
        assert (await site.users(), len(await store.members(site.admin))) == (users_before, 1)


async def test_a_host_can_neither_take_a_member_over_nor_get_its_own_back(site):
    token = await site.token(MEMBER)
    second, third = await asyncio.gather(*(site.machine(f"m{n}", f"127.0.0.{n}").join(token) for n in (2, 3)))
    assert second.reply.member_id == (await second.join(token)).reply.member_id
    with pytest.raises(Refused, match="kvctl host remove first"):
        await site.machine(has_member_data=True).join(token)
    with pytest.raises(Refused, match="kvctl host remove m2"):
        await joining.renew(third.tls("host"), [site.url], replace(third.applicant, address="127.0.0.2"))
    with pytest.raises(Refused, match="does not have its data"):
        await joining.join(token, replace(site.first.applicant, has_member_data=False))
    third.applicant = replace(third.applicant, address="127.0.0.4")
    assert third.reply.member_id == (await third.renew()).reply.member_id
    assert "127.0.0.4" in str(await store.members(site.admin))

    for machine in (second, third):
        await site.admin.caller.write(
            methods.MEMBER_REMOVE, pb.MemberRemoveRequest(ID=machine.reply.member_id)
        )
    assert (await second.renew()).reply.role == PLAIN
    assert (await founding.start_generation(site.admin, SECRET, site.first.applicant, 4)).generation == 5
    for machine in (second, third):
        await assert_revoked(machine, ["admin", "backup"])
        await store.load(await (await machine.join(token)).client("admin"))

    await site.first.registrar.upkeep()
    copy = read_copy(site.first.path / "copy.json")
    await store.load(
        await site.first.save(founding.issue_offline(copy, SECRET, site.first.applicant)).client("admin")
    )
    with pytest.raises(HostsError, match="does not decrypt"):
        founding.issue_offline(copy, PROXY_SECRET, site.first.applicant)
