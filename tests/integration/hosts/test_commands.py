"""`kvctl host` and `kvctl certs` on a managed cluster, run from outside of the host's directory."""

import asyncio
import contextlib
import json
import shutil
from dataclasses import replace

import pytest

from kvstore import client as aio
from kvstore.client import NoLeader, OutcomeUnknown
from kvstore.client.tls import from_directory
from kvstore.hosts import issued, rotation, store
from kvstore.hosts.records import CLUSTER_KEY, MEMBER, HostsError, Refused
from kvstore.hosts.token import Token
from tools.launcher.waiting import until


async def rows(machine, line):
    return json.loads((await machine.kvctl(f"{line} -w json"))[0])


async def error_of(machine, line):
    return (await machine.kvctl(line, 1))[1]


async def settle(site, machines):
    for machine in machines:
        await machine.follow()
    await site.first.registrar.upkeep()


async def with_agents(site, machines, command):
    """Does the work of the hosts' agents until the command ends."""
    task = asyncio.ensure_future(command)
    while not (await asyncio.wait([task], timeout=0.05))[0]:
        await settle(site, machines)
    return task.result()


async def is_accepted(site, directory):
    async with aio.Client(site.url, certs_dir=directory, wait_for_endpoints=False) as client:
        with contextlib.suppress(aio.Unreachable, aio.Unauthenticated):
            return bool(await store.members(client))
    return False


async def test_hosts_are_admitted_listed_and_removed(site):
    first = site.first
    token = Token.parse((await first.kvctl("host token --seed localhost"))[0])
    assert token.seeds == (f"https://localhost:{site.ports.client}", site.url)
    web = await site.machine().join(token)
    await web.follow()
    assert {row["name"]: row["condition"] for row in await rows(first, "host list")} == {
        "first": "absent",
        "web": "ok",
    }
    assert "certs revoke clients/announcer clients/proxy" in (await first.kvctl("host list"))[1]
    await first.kvctl("certs revoke announcer proxy")
    assert (await first.kvctl("host list"))[1] == ""
    for line in ("host token", "host list", "host remove first", "certs create-client a", "certs rotate-ca"):
        assert "on a member host" in await error_of(web, line)
    for line, advice in {
        "host add 127.0.0.2": "host token --member",
        "host replace first 127.0.0.2": "host remove",
        "host move first 127.0.0.2": "--address",
        "host remove first": "last member host",
        "host remove wbe": "no host",
        "host token --revoke 7": "no token",
    }.items():
        assert advice in await error_of(first, line)

    assert [row["id"] for row in await rows(first, "host token --list")] == [token.id]
    for _ in range(2):
        assert await rows(first, "host remove web") == {"name": "web", "id": web.id}
        await first.kvctl(f"host token --revoke {token.id}")
    assert await rows(first, "host token --list") == []
    with pytest.raises(Refused, match="revoked"):
        await web.renew()


@pytest.mark.slow
async def test_one_command_rotates_the_ca_and_waits_for_an_absent_host(site):
    first, token = site.first, await site.token()
    web = await site.machine().join(token)
    old = shutil.copytree(web.path / "identity/host", site.path / "old")
    assert "clients/root" in await error_of(first, "certs rotate-ca")
    await first.kvctl("certs revoke announcer proxy root")
    command = asyncio.create_task(first.kvctl("certs rotate-ca"))

    async def has_started():
        return (await site.fleet()).cluster.next_signer

    await until(has_started, "the start of the rotation")
    for _ in range(5):
        await settle(site, [first])
    stage = rotation.stage((await site.fleet()).cluster)
    _, progress = await with_agents(site, [first, web], command)
    assert stage == "start"
    assert "web (absent)" in progress
    shutil.copy(web.path / "identity/host/ca.crt", old)
    assert [await is_accepted(site, path) for path in (old, web.path / "identity/host")] == [False, True]
    fleet = await site.fleet()
    assert [key for key in fleet.values if key.startswith(store.CA_KEYS)] == [
        store.CA_KEYS + web.reply.issuer
    ]
    with pytest.raises(HostsError):
        await site.machine().join(token)


@pytest.mark.slow
@pytest.mark.parametrize("error", [NoLeader, OutcomeUnknown])
async def test_a_certificate_exists_only_if_the_store_may_have_recorded_it(site, error, monkeypatch):
    async def fail(*_):
        raise error("etcdserver: no leader")

    monkeypatch.setattr(issued, "publish", fail)
    text = await error_of(site.first, "certs create-client app")
    is_kept = error is OutcomeUnknown
    assert (site.first.path / "certs/clients/app").exists() == is_kept
    assert ("kvctl certs renew clients/app" in text) == is_kept


@pytest.mark.slow
async def test_an_application_survives_a_staged_rotation(site):
    first, source, copy = site.first, site.first.path / "certs/clients/app", site.path / "app"
    for line in ("user add app --no-password", "certs create-client app", "certs renew app"):
        await first.kvctl(line)
    for stage in ("reissue", "finish"):
        assert "no rotation is in progress" in await error_of(first, f"certs rotate-ca {stage}")
    for stage in rotation.STAGES:
        shutil.copytree(source, copy, dirs_exist_ok=True)
        if stage != "finish":
            assert "clients/app" in await error_of(first, "certs rotate-ca")
        _, progress = await with_agents(site, [first], first.kvctl(f"certs rotate-ca {stage}"))
        assert "already" not in progress
        # An operator who has interrupted a stage cannot know whether it has completed, and repeats it.
        cluster = (await site.fleet()).cluster
        _, progress = await with_agents(site, [first], first.kvctl(f"certs rotate-ca {stage}"))
        assert (await site.fleet()).cluster == cluster
        assert ("already" in progress) == (stage == "finish")
        assert await is_accepted(site, copy)
    assert "no rotation is in progress" in await error_of(first, "certs rotate-ca reissue")
    # An interrupted `finish` can leave the old CA in the directory, and 0.4.0 clears the target when a rotation ends.
    for target in ("finish", ""):
        await site.admin.put(CLUSTER_KEY, replace(cluster, rotation_target=target).encode())
        shutil.copy(copy / "ca.crt", source)
        await first.kvctl("certs rotate-ca finish")
        assert (source / "ca.crt").read_text().count("BEGIN") == 1
    await first.kvctl("certs status")
    assert {row["status"] for row in await rows(first, "certs list")} == {"ok"}
    assert not list(first.path.rglob("ca*.key"))


@pytest.mark.slow
async def test_any_member_host_administers_and_can_remove_itself(site):
    first, token = site.first, await site.token(MEMBER)
    await site.machine("unstarted", "127.0.0.4").join(token)
    second, third = [await site.machine(f"m{n}", f"127.0.0.{n}").join(token) for n in (2, 3)]
    await asyncio.gather(second.start_member(), third.start_member())

    async def both_vote():
        return not any(member.isLearner for member in await store.members(site.admin))

    await until(both_vote, "the promotion of m2 and m3")
    await second.start_registrar()
    await first.renew()
    for line in ("host remove unstarted", "user add app --no-password", "certs create-client app"):
        await first.kvctl(line)
    assert await is_accepted(site, first.path / "certs/clients/app")
    await second.kvctl("certs revoke app")
    assert not await is_accepted(site, first.path / "certs/clients/app")
    await second.kvctl("certs create-client app")
    assert await is_accepted(site, second.path / "certs/clients/app")

    third.member.kill()
    assert "m3 is down, so start or remove it" in await error_of(first, "host remove m2")
    await first.kvctl("host remove m3")
    assert "--new-secrets" in (await first.kvctl("host remove first"))[1]
    await second.registrar.upkeep()
    assert [row["name"] for row in await rows(second, "host list")] == ["m2"]
    assert [member.name for member in await store.members(second.admin)] == ["m2"]
    for tls in (first.tls("admin"), from_directory(first.path / "certs/clients/root")):
        with pytest.raises(aio.Unauthenticated):
            await store.load(await site.client(tls, f"127.0.0.2:{site.ports.client}"))
