"""Tests authentication with the client library. tests/compat/differential compares the RPCs and the command lines with
etcd's."""

import grpc
import pytest

from kvstore.client import Client, errors
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.snapshots import output_of
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import program_path

CLUSTER = {"flags": ["--bcrypt-cost", "4"]}


@pytest.fixture(scope="module")
def cluster(cluster):
    """A cluster on which etcdctl has added the user root and enabled authentication."""
    for words in ("user add root:secret", "auth enable"):  # etcdctl creates the root role automatically
        output_of([program_path("etcdctl")], f"--endpoints={cluster.endpoints[0]}", *words.split())
    return cluster


async def test_the_first_of_several_tokens_is_used(cluster):
    """python-etcd3 and other clients send the token both as metadata and as call credentials, so it arrives twice over
    TLS."""
    async with Client(cluster.endpoints) as client:
        token = await client.authenticate("root", "secret")
    read = cluster.members[0].calls.method("unary_unary", "KV/Range")

    def status_with(*tokens):
        metadata = [("token", value) for value in tokens]
        return read.future(pb.RangeRequest(key=b"k"), timeout=10, metadata=metadata).code()

    assert status_with(token, token) is status_with(token, "x.1") is grpc.StatusCode.OK
    assert status_with("x.1", token) is grpc.StatusCode.UNAUTHENTICATED


async def recreate_user(root, name, *, kind="readwrite"):
    """Deletes the user if it exists, and adds it with the password "p" and a permission of this kind for the prefix
    a/."""
    if name in await root.users():
        await root.user_delete(name)
    if kind not in await root.roles():
        await root.role_add(kind)
        await root.role_grant_permission(kind, kind, "a/", prefix=True)
    await root.user_add(name, "p")
    await root.user_grant_role(name, kind)


async def test_client_renews_an_expired_token(cluster):
    """If a user is deleted and added again with the same password, the old tokens are still invalid."""
    async with (
        Client(cluster.endpoints, user="root", password="secret") as root,
        Client(cluster.endpoints, user="u", password="p") as client,
        Client(cluster.endpoints, user="u", password="p") as other,
    ):
        await recreate_user(root, "u")
        lease = await client.lease_grant(60)
        await client.put("a/k", "1", lease=lease.id)
        watch = client.watch("a/k")
        await watch.created()
        await other.get("a/k")
        await recreate_user(root, "u")
        put = await client.put("a/k", "2", lease=lease.id)
        assert (await anext(watch)).revision == put.revision
        async with other.watch("a/k", start_revision=put.revision) as replay_watch:
            assert (await anext(replay_watch)).events[0].kv.value == b"2"
        await recreate_user(root, "u")
        assert (await other.lease_keep_alive_once(lease.id)).id == lease.id
        assert (await client.get("a/k")).kvs[0].value == b"2"
        await watch.cancel()


async def test_missing_permission_is_reported_to_the_client(cluster):
    async with Client(cluster.endpoints, user="root", password="secret") as root:
        await recreate_user(root, "reader", kind="read")
        assert (await root.auth_status()).enabled
        async with Client(cluster.endpoints, user="reader", password="p") as client:
            assert (await client.get("a/", prefix=True)).revision
            for request in (client.put("a/k", "1"), client.get("b"), client.users()):
                with pytest.raises(errors.PermissionDenied) as raised:
                    await request
                assert raised.value.definite
            async with client.watch("b") as watch:
                with pytest.raises(errors.WatchCanceled, match="permission denied"):
                    await watch.created()
            assert await client.user_get("reader") == ["read"]
            await root.user_change_password("reader", "changed")
            with pytest.raises(errors.AuthenticationFailed):
                await client.get("a/k")
        async with Client(cluster.endpoints) as anonymous:
            with pytest.raises(errors.NoUserName):
                await anonymous.put("k", "1")


async def test_client_logs_in_when_authentication_is_enabled_later():
    """The client gets a token only when a call is first refused without one."""
    with running_cluster("kvstore", **CLUSTER) as cluster:
        async with Client(cluster.endpoints, user="root", password="secret") as client:
            await client.put("k", "1")
            watch = client.watch("k")
            await watch.created()
            await client.user_add("root", "secret")
            await client.user_grant_role("root", "root")
            await client.auth_enable()
            put = await client.put("k", "2")
            assert (await anext(watch)).revision == put.revision, (
                "the watch must resume with a token after the server cancels it"
            )
            await watch.cancel()
            await client.auth_disable()
            await client.put("k", "3")
