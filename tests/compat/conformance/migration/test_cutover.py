"""Tests `kvctl migrate --cutover` from kvstore to etcd. The successor is the etcd cluster to which the kvstore members
forward their clients afterward. The command must verify the successor, and be safe to interrupt in every state."""

import contextlib
import signal
import subprocess
import sys

import grpc
import pytest
from google.protobuf.wrappers_pb2 import BytesValue

from kvstore.client import Client, Tls
from kvstore.migration import live_successor
from kvstore.migration.live_successor import verify_successor
from kvstore.migration.migration_stores import MigrationFailed, MigrationStore
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.migration import TIMEOUT_S, assert_same_revisions, migration_pair
from tests.support.programs import run_kvctl
from tools.launcher.calls import Calls
from tools.launcher.certificates import Authority
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.programs import clean_environment

pytestmark = pytest.mark.slow

STOPPED_KVCTL = """
import asyncio, os, pkgutil, sys
from kvstore.cli.main import main

number, place, when = int(sys.argv.pop(1)), sys.argv.pop(1), sys.argv.pop(1)
owner, _, name = place.rpartition(".")
owner = pkgutil.resolve_name(f"kvstore.migration.{owner}")
original = getattr(owner, name)

async def stopping(*arguments):
    setattr(owner, name, original)
    if when == "after":
        await original(*arguments)
    os.kill(os.getpid(), number)
    await asyncio.Event().wait()

setattr(owner, name, stopping)
sys.exit(main())
"""
"""Runs kvctl, and sends it a signal before or after the first call of a method."""
STORE = "migration_stores:MigrationStore"
STATES = {
    # Each state has the method at which kvctl is stopped, whether that happens before or after the call, and the
    # behavior of the source after SIGINT and after SIGKILL.
    "copying": (f"{STORE}.write_revision", "after", "writable", "writable"),
    "verifying": ("live_successor:_Check.run", "after", "writable", "writable"),
    "catching up": (f"{STORE}.set_read_only", "before", "writable", "writable"),
    "read-only": (f"{STORE}.set_read_only", "after", "writable", "read-only"),
    "switching": (f"{STORE}.forward_clients", "before", "read-only", "read-only"),
    "forwarding": (f"{STORE}.forward_clients", "after", "forwarding", "forwarding"),
}


def transitions():
    for state, (_, _, *outcomes) in STATES.items():
        for signal_number, outcome in zip((signal.SIGINT, signal.SIGKILL), outcomes):
            for disarm in (False, True) if outcome == "read-only" else (False,):
                is_default = (state, signal_number, disarm) == ("read-only", signal.SIGKILL, False)
                marks = () if is_default else pytest.mark.deep
                name = f"{state}-{signal_number.name}{'-disarm' * disarm}"
                yield pytest.param(state, signal_number, outcome, disarm, marks=marks, id=name)


def write_outcome(pair, key):
    """Writes the key through the source, and returns what became of the write. The connection is new, because a member
    closes the existing ones when it starts to forward."""
    with contextlib.closing(Calls(pair.members[0].endpoint, ("grpc.use_local_subchannel_pool", 1))) as calls:
        try:
            calls.put(key)
        except grpc.RpcError as refusal:
            return "read-only" if "read-only" in refusal.details() else refusal.details()
    return "forwarding" if pair.target.range(key).kvs else "writable"


@pytest.mark.deep
@pytest.mark.parametrize(("state", "signal_number", "outcome", "disarm"), list(transitions()))
def test_abort_and_retry(tmp_path, state, signal_number, outcome, disarm):
    with migration_pair("kvstore", "etcd", tmp_path, short_ttl_s=500) as pair:
        kvstore_member, etcd = pair.members
        (kvstore_member.data_dir / "successor").write_text(etcd.endpoint)
        flags = [
            f"--from=http://{kvstore_member.endpoint}",
            f"--endpoints={etcd.endpoint}",
            f"--state={pair.state}",
        ]
        process = subprocess.run(
            [
                sys.executable,
                "-c",
                STOPPED_KVCTL,
                str(int(signal_number)),
                *STATES[state][:2],
                "migrate",
                "--cutover",
                *flags,
            ],
            capture_output=True,
            env=clean_environment(),
            timeout=TIMEOUT_S,
        )
        assert process.returncode == (130 if signal_number == signal.SIGINT else -signal_number), (
            process.stderr
        )
        assert write_outcome(pair, b"after the abort") == outcome
        if disarm:
            assert run_kvctl([f"--endpoints={kvstore_member.endpoint}", "alarm", "disarm"])[0] == 0
            assert write_outcome(pair, b"after the rollback") == "writable"
        before = pair.source.range_all()
        status, out, errors = pair.run("--cutover")
        if outcome == "forwarding":
            assert status and "the cutover is complete" in errors
        else:
            assert (status, errors) == (0, ""), out
            assert "now forwards all clients" in out
            assert "no password" not in out, "the snapshot had all users"
        after = pair.target.range_all()
        assert (after.header.revision, after.kvs) == (before.header.revision, before.kvs)
        assert write_outcome(pair, b"after the retry") == "forwarding"
        assert_same_revisions(pair)


@pytest.mark.parametrize(
    ("method", "fields", "reason"),
    [
        (
            "UserChangePassword",
            {"name": "reader", "password": "new"},
            "the password of user 'reader' differs",
        ),
        *(
            pytest.param(*case, marks=pytest.mark.deep)
            for case in (
                ("UserDelete", {"name": "reader"}, "user 'reader' exists on only one side"),
                ("UserAdd", {"name": "new", "password": "new"}, "the password of user 'new' differs"),
                (
                    "RoleRevokePermission",
                    {"role": "reader", "key": b"k", "range_end": b"l"},
                    "permissions of role",
                ),
            )
        ),
    ],
)
def test_a_changed_user_or_role_prevents_a_cutover(tmp_path, method, fields, reason):
    with migration_pair("kvstore", "etcd", tmp_path, short_ttl_s=500) as pair:
        kvstore_member, etcd = pair.members
        (kvstore_member.data_dir / "successor").write_text(etcd.endpoint)
        pair.source(f"Auth/{method}", getattr(pb, f"Auth{method}Request")(**fields))
        status, out, errors = pair.run("--cutover")
        assert status and reason in errors and "Equal" not in out
        assert write_outcome(pair, b"after the refusal") == "writable"


@pytest.mark.deep
def test_etcd_rejects_an_old_token_without_waiting(tmp_path):
    """The token ends with a Raft index that etcd's new log has not reached, and etcd must not wait for that index."""
    with migration_pair("kvstore", "etcd", tmp_path, short_ttl_s=500) as pair:
        kvstore_member, etcd = pair.members
        for calls in (pair.source, pair.target):
            calls("Auth/AuthEnable", pb.AuthEnableRequest())
        login = pb.AuthenticateRequest(name="root", password="of root")
        token = pair.source("Auth/Authenticate", login).token
        (kvstore_member.data_dir / "successor").write_text(kvstore_member.endpoint)
        flags = ["--cutover", "--from-user=root:of root", "--user=root:of root"]
        status, _, errors = pair.run(*flags)
        assert status and "does not respond like the target" in errors
        (kvstore_member.data_dir / "successor").write_text(etcd.endpoint)
        status, out, errors = pair.run(*flags)
        assert (status, errors) == (0, ""), out
        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            future_token = f"{token.rpartition('.')[0]}.1000000"
            pair.target("KV/Put", pb.PutRequest(key=b"k"), metadata=[("token", future_token)])


@pytest.fixture(scope="module")
def clusters():
    """A source of three members, and a target."""
    with running_cluster(size=3, flags=QUICK_ELECTIONS) as source, running_cluster("etcd") as target:
        yield source, target


async def verify_addresses(source, target, addresses, **settings):
    """Writes each address to the `successor` file of one source member (None removes the file), and verifies the
    successor through the first member."""
    for member, address in zip(source.members, addresses, strict=True):
        (member.data_dir / "successor").unlink(missing_ok=True)
        if address is not None:
            (member.data_dir / "successor").write_text(address)
    async with Client(source.endpoints[0]) as old, Client(target, **settings) as new:
        return await verify_successor(MigrationStore(old), MigrationStore(new))


async def test_every_address_of_every_member_must_lead_to_the_target(clusters, monkeypatch, caplog):
    monkeypatch.setattr(live_successor, "WAIT_S", 0.0)
    source, target = clusters
    target_address, closed_address = target.endpoints[0], f"127.0.0.1:{free_ports(1)[0]}"
    assert not await verify_addresses(source, target_address, [None] * 3)
    assert await verify_addresses(
        source,
        target_address,
        [target_address, f"http://{target_address}\n", f"{closed_address},{target_address}"],
    )
    assert f"m3, {closed_address}, does not accept connections" in caplog.text
    for address, reason in (
        (source.endpoints[2], "m3, .* is not the target cluster"),
        (f"{target_address},{source.endpoints[0]}", "m3, .* is not the target cluster"),
        (f"{target_address},{source.members[0].peer_url}", "m3: .* does not respond"),
        (closed_address, "m3, .* does not accept connections"),
        (None, "m3: .*successor does not exist"),
        ("", "m3: .*no endpoint"),
        ("unix:///run/etcd", "m3: .*Unix socket"),
    ):
        with pytest.raises(MigrationFailed, match=reason):
            await verify_addresses(source, target_address, [target_address, target_address, address])
    assert not target.members[0].calls("Lease/LeaseLeases", pb.LeaseLeasesRequest()).leases


def test_a_member_relays_only_to_its_successor(clusters):
    source, target = clusters
    member = source.members[0]
    (member.data_dir / "successor").write_text(target.endpoints[0])
    relay = member.calls.method("stream_stream", "/kvstore.Cluster/Successor", BytesValue)
    with pytest.raises(grpc.RpcError, match="is not listed"):
        list(relay(iter([BytesValue(value=source.endpoints[1].encode())]), timeout=TIMEOUT_S))


def test_only_a_cutover_can_raise_the_cutover_alarm(clusters):
    source, target = clusters
    member = source.members[0]
    (member.data_dir / "successor").write_text(target.endpoints[0])
    request = pb.AlarmRequest(action="ACTIVATE", alarm="CUTOVER", memberID=member.status().header.member_id)
    with pytest.raises(grpc.RpcError, match="only `kvctl migrate --cutover` raises it"):
        member.calls("Maintenance/Alarm", request)
    with pytest.raises(grpc.RpcError, match="READONLY is not raised"):
        member.calls("/kvstore.Cluster/Cutover", request, pb.AlarmResponse)
    assert not member.calls("Maintenance/Alarm", pb.AlarmRequest()).alarms


async def test_a_member_that_is_down_is_reported(clusters, caplog):
    source, target = clusters
    source.members[2].kill()
    try:
        source.wait_ready()
        assert await verify_addresses(source, target.endpoints[0], target.endpoints * 3)
        assert "member m3 does not respond" in caplog.text
    finally:
        source.revive()


async def test_a_successor_with_tls_is_verified_with_the_certificate_of_kvctl(clusters, tmp_path):
    source, _ = clusters
    authority = Authority(tmp_path)
    key_pair = authority.issue("kvctl", cn="root")
    tls = Tls(str(authority.cert), str(key_pair.cert), str(key_pair.key))
    flags = [*authority.issue("etcd").flags(), f"--trusted-ca-file={authority.cert}", "--client-cert-auth"]
    with running_cluster("etcd", flags=flags, prepare=lambda member: member.add_tls_port()) as target:
        address = f"127.0.0.1:{target.members[0].tls_port}"
        assert await verify_addresses(
            source, f"https://{address}", [address, *[f"https://{address}"] * 2], tls=tls
        )
        with pytest.raises(MigrationFailed, match="does it speak TLS"):
            await verify_addresses(
                source, f"https://{address}", [f"https://{source.endpoints[0]}"] * 3, tls=tls
            )
