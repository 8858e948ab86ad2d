"""Trouble in the store fails no request, although 200 announcers have to log in again after it."""

import asyncio
import base64
import contextlib
import itertools
import os
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import aiohttp
import bcrypt
import pytest
from aiohttp import web

from kvstore.catalog.instance import ROOT, prefix
from kvstore.catalog.routes import claims_prefix
from kvstore.client import Client, ClientError
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.rpc.methods import MOVE_LEADER, USER_ADD
from kvstore.member.api.tokens import SWEEP_EVERY_S
from kvstore.member.settings.config import load
from kvstore.pb.etcdserverpb_pb2 import AuthUserAddRequest, MoveLeaderRequest
from kvstore.services.readiness.route_claims import RENEW_S
from tests.integration.routing.store_trouble import announcers, small_member
from tools.launcher.cluster import running_cluster
from tools.launcher.routing import environment, http_server
from tools.launcher.waiting import until

pytestmark = pytest.mark.deep

SERVICES = [f"site{number}" for number in range(200)]
ANNOUNCER_PROCESSES = 2
LEASE_S = announcers.TTL_MS // 1000 + 1
"""A lease with this TTL, in seconds, outlasts the lease of any instance that is not being renewed."""
TOKEN_TTL_S = int(RENEW_S) + 5
"""As with the default TTL, a token stays valid on the member that its announcer uses, and expires on the others."""
SETTLE_S = 150.0
"""The time limit for all announcers to log in. Hashing their passwords takes about 15 s of CPU time."""


async def create_users(client):
    """Creates a user for each service, who may write only that service's keys, and enables authentication."""
    cost = load([], {}).bcrypt_cost

    async def create(service):
        # A member computes one hash at a time, whereas threads use all cores.
        password = announcers.password_of(service).encode()
        password_hash = await asyncio.to_thread(bcrypt.hashpw, password, bcrypt.gensalt(cost))
        request = AuthUserAddRequest(name=service, hashedPassword=base64.b64encode(password_hash).decode())
        await client.caller.write(USER_ADD, request)
        await client.role_add(service)
        await client.user_grant_role(service, service)
        for keys in (prefix(service), claims_prefix(service)):
            await client.role_grant_permission(service, "READWRITE", keys, prefix=True)

    await asyncio.gather(*map(create, SERVICES))
    await client.user_add("root", "secret")
    await client.user_grant_role("root", "root")
    await client.auth_enable()


class Visitor:
    """Requests all sites in turn through the proxy."""

    def __init__(self, url):
        self._url = url
        self.response_counts = Counter()
        self.failures = []

    async def run(self):
        async with aiohttp.ClientSession() as session:
            for service in itertools.cycle(SERVICES):
                try:
                    async with session.get(self._url, headers={"Host": f"{service}.example"}) as response:
                        outcome = response.status, await response.text()
                except aiohttp.ClientError as error:
                    outcome = error
                if outcome == (200, f"{service}.example"):
                    self.response_counts[service] += 1
                else:
                    self.failures.append((service, outcome))
                await asyncio.sleep(0.002)

    async def until_all_served(self):
        before = self.response_counts.copy()
        await until(
            lambda: len(self.response_counts - before) == len(SERVICES),
            "a response from every site",
            SETTLE_S,
        )


class Troubles:
    """Causes trouble in a cluster. Each method returns when the members work again."""

    def __init__(self, cluster, root):
        self._cluster = cluster
        self._root = root

    async def _request(self, request, what):
        """Repeats a request until its result is true, because root must wait in the same login queue as other users."""

        async def attempt():
            with contextlib.suppress(ClientError):
                return await request()

        return await until(attempt, what, SETTLE_S)

    async def instances(self):
        """Returns each instance's create revision, which changes if the instance was deleted even briefly."""
        listed = await self._request(lambda: self._root.get(ROOT, prefix=True), "a list of the instances")
        return {kv.key: kv.create_revision for kv in listed.kvs}

    async def expire_a_lease(self):
        """Waits until a new lease has expired. Any instance that is not being renewed has expired by then too."""
        lease = await self._request(lambda: self._root.lease_grant(LEASE_S), "a lease")

        async def has_expired():
            return lease.id not in await self._root.leases()

        await self._request(has_expired, "the expiry of a lease")

    async def _leader(self):
        async def find():
            for member in self._cluster.running:
                status = await self._root.status(member.endpoint)
                if status.leader == status.member_id:
                    return member

        return await self._request(find, "a leader")

    async def _start(self, members):
        for member in members:
            member.start()
        for member in members:
            await member.until_ready()

    async def leader_kill(self):
        leader = await self._leader()
        leader.kill()
        await self.expire_a_lease()
        await self._start([leader])

    async def rolling_restart(self):
        """Restarts each member as soon as the previous one is ready."""
        for member in self._cluster.members:
            await asyncio.to_thread(member.stop)
            await self._start([member])

    async def leader_kill_with_expired_tokens(self):
        """Waits for the tokens' TTL, because asking a member about a token would keep that token valid."""
        # The earlier troubles may have driven all announcers away from the leader, and then none would have to move.
        busiest = max(self._cluster.members, key=lambda member: len(os.listdir(f"/proc/{member.pid}/fd")))
        if (leader := await self._leader()) is not busiest:
            successor_id = (await self._root.status(busiest.endpoint)).member_id
            request = MoveLeaderRequest(targetID=successor_id)
            [endpoint] = parse_endpoints(leader.endpoint)
            await self._root.caller.at(endpoint, MOVE_LEADER, request, write=True)
        await asyncio.sleep(TOKEN_TTL_S + SWEEP_EVERY_S)
        await self.leader_kill()

    async def restart_of_all_members(self):
        members = self._cluster.members
        await asyncio.gather(*(asyncio.to_thread(member.stop) for member in members))
        await self._start(members)

    async def defrag_under_writes(self):
        """Pausing the process that copies the leader's database stands in for a database that takes long to copy."""
        leader, copier_pid = await self._leader(), None
        while copier_pid is None:  # a small database may be copied before the process is found
            defrag = asyncio.create_task(self._root.defragment(leader.endpoint, timeout_s=SETTLE_S))
            await until(lambda: defrag.done() or copier_of(leader), "the copy of the database")  # noqa: B023
            if (copier_pid := copier_of(leader)) is None:
                await defrag
        os.kill(copier_pid, signal.SIGSTOP)
        try:
            async with Client(
                leader.endpoint, user="root", password="secret", timeout_s=2 * LEASE_S
            ) as writer:
                await writer.put("data", b"")
                with pytest.raises(ClientError, match=r"timed out|(?i:deadline)"):
                    for _ in range(100):
                        await writer.put("data", bytes(1 << 20))
        finally:
            os.kill(copier_pid, signal.SIGCONT)
        await defrag


def copier_of(member):
    """Returns the ID of the member's child process that copies the database, if there is one."""
    with contextlib.suppress(OSError):
        for children in Path(f"/proc/{member.pid}/task").glob("*/children"):
            for pid in children.read_text().split():
                if "repack_process" in Path(f"/proc/{pid}/cmdline").read_text():
                    return int(pid)
    return None


def in_own_session(member):
    """Gives a member a separate session. Linux may divide CPU time by session, so three members in the test's session
    would starve on a busy host."""
    member.options = {"start_new_session": True}


def count_logins(processes):
    return sum(line.startswith("login of") for process in processes for line in process.lines)


async def respond_with_host(request):
    return web.Response(text=request.host)


@pytest.mark.timeout(900)
async def test_trouble_in_the_store_fails_no_request():
    flags = [f"--auth-token-ttl={TOKEN_TTL_S}"]
    with running_cluster(
        f"module:{small_member.__name__}", size=3, flags=flags, prepare=in_own_session
    ) as cluster:
        endpoints = ",".join(cluster.endpoints)
        async with Client(endpoints, timeout_s=30.0) as client:
            await create_users(client)
        async with (
            http_server(respond_with_host) as address,
            environment("", endpoints) as env,
            Client(endpoints, user="root", password="secret", timeout_s=30.0) as root,
            asyncio.TaskGroup() as tasks,
        ):
            proxy = await env.kvctl("proxy", "--user=root:secret", "route", "builtin", "--listen=127.0.0.1:0")
            visitor = Visitor(f"http://{(await proxy.wait_line('listening on (.*)'))[1]}/")
            processes = []
            for first in range(ANNOUNCER_PROCESSES):
                services = SERVICES[first::ANNOUNCER_PROCESSES]
                command = [sys.executable, "-m", announcers.__name__, endpoints, address, *services]
                processes.append(await env.programs.start("announcers", command))
            visitor_task = tasks.create_task(visitor.run())
            await visitor.until_all_served()
            visitor.failures.clear()
            troubles = Troubles(cluster, root)
            instances = await troubles.instances()
            assert len(instances) == len(SERVICES)

            for trouble in (
                troubles.leader_kill,
                troubles.rolling_restart,
                troubles.restart_of_all_members,
                troubles.defrag_under_writes,
                troubles.leader_kill_with_expired_tokens,
            ):
                started_at, served_before = time.monotonic(), visitor.response_counts.total()
                logins_before = count_logins(processes)
                await trouble()
                await troubles.expire_a_lease()
                await visitor.until_all_served()
                served_count = visitor.response_counts.total() - served_before
                login_count = count_logins(processes) - logins_before
                print(
                    f"{trouble.__name__}: {time.monotonic() - started_at:.0f} s, {login_count} login attempts, "
                    f"{served_count} requests served, {len(visitor.failures)} failed"
                )
                assert visitor.failures == [], trouble.__name__
                assert await troubles.instances() == instances, trouble.__name__
            assert login_count, "the tokens had not expired"
            visitor_task.cancel()
