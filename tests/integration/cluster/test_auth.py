"""Authentication on three members.

Members do not diverge when authentication is enabled and disabled under load (etcd issue 14571). No forbidden write
is applied after a permission change was acknowledged. A new token is immediately valid on every member."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from kvstore.client import Client, errors
from kvstore.member.state.encoding.records import AUTH
from kvstore.member.state.machine import StateMachine
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.state.harness import hash_kv
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster

pytestmark = pytest.mark.slow

ROUNDS = 8
FLAGS = ["--bcrypt-cost", "4", "--log-level", "warn"]


async def add_users(root, *permission, **options):
    """Adds the user root, and the user u whose role has only the given permission."""
    await root.role_add("writer")
    await root.role_grant_permission("writer", *permission, **options)
    for user, role in (("root", "root"), ("u", "writer")):
        await root.user_add(user, "p")
        await root.user_grant_role(user, role)


async def write(client, user_name, outcomes, stop):
    """Puts keys until the event `stop` is set. Adds (user name, whether the put was allowed) to `outcomes`."""
    number = 0
    while not stop.is_set():
        number += 1
        try:
            await client.put(f"k/{user_name}/{number}", "v")
            outcomes.add((user_name, True))
        except errors.InvalidRequest, errors.PermissionDenied, errors.Unauthenticated:
            outcomes.add((user_name, False))


async def change_auth_settings(root):
    """Repeatedly enables authentication, changes permissions, users and a password, and disables authentication."""
    for number in range(ROUNDS):
        await root.auth_enable()
        await asyncio.sleep(0.02)
        await root.role_revoke_permission("writer", "k/", prefix=True)
        await root.user_add(f"another{number}", "p")
        await asyncio.sleep(0.02)
        await root.role_grant_permission("writer", "write", "k/", prefix=True)
        await root.user_change_password("u", "p")
        await asyncio.sleep(0.02)
        await root.auth_disable()
        await asyncio.sleep(0.02)


def stop_and_read_states(cluster):
    """Stops the members, and returns what each has stored: users and roles, a hash of the keys, and the revisions."""
    states = []
    for member in cluster.members:
        member.stop()
        machine = StateMachine(str(member.data_dir / "member" / "db"), backend="sync", sync=False)
        table = list(machine.storage.reader.table(AUTH))
        states.append((table, hash_kv(machine), machine.revision, machine.auth.revision))
        machine.abandon()
    return states


async def test_members_stay_equal_when_authentication_is_enabled_under_load():
    with running_cluster(size=3, flags=FLAGS) as cluster:
        outcomes, stop = set(), asyncio.Event()
        async with AsyncExitStack() as stack, Client(cluster.endpoints, user="root", password="p") as root:
            await add_users(root, "write", "k/", prefix=True)
            writer_tasks = []
            for endpoint in cluster.endpoints:
                for user_name in ("nobody", "u", "root"):
                    credentials = {} if user_name == "nobody" else {"user": user_name, "password": "p"}
                    client = await stack.enter_async_context(Client(endpoint, **credentials))
                    writer_tasks.append(asyncio.ensure_future(write(client, user_name, outcomes, stop)))
            await change_auth_settings(root)
            assert not any(task.done() for task in writer_tasks)
            stop.set()  # a cancelled put could still commit after the first member has been stopped
            await asyncio.gather(*writer_tasks)
        assert outcomes == {(user_name, True) for user_name in ("nobody", "u", "root")} | {
            ("nobody", False),
            ("u", False),
        }
        cluster.wait_equal()
        first, *others = stop_and_read_states(cluster)
        assert others == [first, first]
        # the auth state, root and u, one user per round, and a role
        assert len(first[0]) == 1 + 2 + ROUNDS + 1


@asynccontextmanager
async def paused(follower):
    """Pauses the follower during the block, and yields a list for requests to it. The requests are among the first
    input that the follower reads when it resumes."""
    requests = []
    follower.pause()
    try:
        yield requests
        await asyncio.sleep(0.05)  # lets the requests reach the socket; the test is valid even if they do not
    finally:
        follower.resume()


async def test_member_with_outdated_permissions_admits_no_write():
    """A lagging follower does not know that authentication was enabled or a permission was revoked, and proposes the
    write. All members must reject the write when they apply it."""
    with running_cluster(size=3, flags=FLAGS) as cluster:
        leader = cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        async with (
            Client(leader.endpoint, user="root", password="p") as root,
            Client(follower.endpoint, timeout_s=10) as anonymous,
            Client(follower.endpoint, user="u", password="p", timeout_s=10) as user,
        ):
            await add_users(root, "readwrite", "k")
            for _ in range(4):
                await anonymous.put("k", "while it is off")
                async with paused(follower) as requests:
                    await root.auth_enable()
                    requests += [asyncio.ensure_future(anonymous.put("k", "forbidden")) for _ in range(5)]
                for put in requests:
                    with pytest.raises(errors.NoUserName):
                        await put
                await user.put("k", "as u")
                async with paused(follower) as requests:
                    await root.role_revoke_permission("writer", "k")
                    requests += [asyncio.ensure_future(user.put("k", "forbidden")) for _ in range(5)]
                for put in requests:
                    with pytest.raises(errors.PermissionDenied):
                        await put
                assert (await root.get("k")).kvs[0].value == b"as u"
                await root.role_grant_permission("writer", "readwrite", "k")
                await root.auth_disable()
                await user.get("k")


async def test_new_token_is_valid_on_every_member():
    with running_cluster(size=3, flags=FLAGS) as cluster:
        async with Client(cluster.endpoints, user="root", password="p") as root:
            await root.user_add("root", "p")
            await root.user_grant_role("root", "root")
            await root.auth_enable()
        for number in range(18):
            at = number % 3
            login = pb.AuthenticateRequest(name="root", password="p")
            token = cluster.members[at].calls("Auth/Authenticate", login).token
            other = cluster.members[(at + 1 + number // 3 % 2) % 3]
            read = pb.RangeRequest(key=b"k", serializable=number % 2 == 0)
            other.calls("KV/Range", read, metadata=(("token", token),))
        async with Client(cluster.endpoints) as anonymous:
            with pytest.raises(errors.NoUserName):
                await anonymous.get("k")


async def test_root_can_log_in_on_a_member_without_a_quorum(tmp_path):
    """An operator needs to log in to read the surviving member's data and to save a snapshot."""
    with running_cluster(size=3, flags=[*FLAGS, *QUICK_ELECTIONS]) as cluster:
        survivor, *lost = cluster.members
        async with Client(survivor.endpoint) as client:
            await client.put("kept", "x")
            await client.user_add("root", "p")
            await client.user_grant_role("root", "root")
            await client.auth_enable()
        for member in lost:
            member.kill()
        async with Client(survivor.endpoint, user="root", password="p", timeout_s=20) as root:
            while (status := await root.status()).leader:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert "etcdserver: no leader" in status.errors
        async with Client(survivor.endpoint, user="root", password="p") as root:  # logs in without a leader
            assert (await root.get("kept", serializable=True)).kvs[0].value == b"x"
            assert await root.save_snapshot(tmp_path / "left.db") > 0
            with pytest.raises((errors.NoLeader, errors.RequestTimeout)):
                await root.put("kept", "y")
        async with Client(survivor.endpoint, user="root", password="wrong") as stranger:
            with pytest.raises(errors.AuthenticationFailed):
                await stranger.status()
