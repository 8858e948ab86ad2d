"""Stores to be carried over, and everything that can be read of one: what the tests of snapshots compare."""

import os
import subprocess
from dataclasses import dataclass

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from tests.support.calls import Calls
from tests.support.programs import KVCTL

__all__ = ["KVCTL", "Calls"]  # for tests/compat/stored, too

RESTORE_FLAGS = (
    "name",
    "data-dir",
    "initial-cluster",
    "initial-advertise-peer-urls",
)
LEASES = {0x1234ABCD: 3600, 7: 600, 2**62: 90_000}


@dataclass(frozen=True)
class Contents:
    """Everything that a client can read from one store."""

    revision: int
    newest: list[tuple[bytes, bytes, int, int, int, int]]
    history: list[tuple[int, bytes, bytes, int, int, int, int]]
    leases: dict[int, tuple[int, list[bytes]]]
    users: dict[str, list[str]]
    roles: dict[str, bytes]


def populate(calls):
    """A bit of everything that a history can hold, and a compaction in its middle; users and roles."""
    for name in ("root", "reader"):
        calls("Auth/RoleAdd", pb.AuthRoleAddRequest(name=name))
        user = pb.AuthUserAddRequest(name=name, password=f"of {name}")
        calls("Auth/UserAdd", user)
        granted = pb.AuthUserGrantRoleRequest(user=name, role=name)
        calls("Auth/UserGrantRole", granted)
    grant = pb.AuthRoleGrantPermissionRequest(name="reader", perm=Permission(key=b"k", range_end=b"l"))
    calls("Auth/RoleGrantPermission", grant)
    for lease_id, ttl in LEASES.items():
        calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease_id, TTL=ttl))
    for number in range(40):
        calls.put(b"k%d" % (number % 10), b"v%d" % number)
    calls.delete(b"k3")
    calls.put(b"gone", b"soon")
    calls.delete(b"gone")
    revision = calls.everything().header.revision
    calls.delete(b"k5")  # a tombstone above the compaction point
    calls.put(b"k3", b"again", 0x1234ABCD)
    calls.put(b"k1", b"held", 0x1234ABCD)
    calls.put(b"k1", b"held by another", 7)
    calls.put(b"long" + b"k" * 3000, b"", 2**62)
    calls.put(b"big", b"x" * 300_000)
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"t%d" % i, value=b"txn")) for i in range(30)]
    calls("KV/Txn", pb.TxnRequest(success=puts))
    calls.delete(b"t1", b"t2")
    calls.compact(revision)


def contents(calls, since):
    """since: the compaction point; history is read from the revision after it."""
    found = calls.everything()
    newest = [
        (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in found.kvs
    ]
    history = []
    for revision in range(since, found.header.revision + 1):
        for kv in calls.everything(revision).kvs:
            history.append(
                (revision, kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
            )
    return Contents(
        found.header.revision, newest, history, leases_of(calls), users_of(calls), roles_of(calls)
    )


def leases_of(calls):
    """TTL and keys of each."""
    leases = {}
    for each in calls("Lease/LeaseLeases", pb.LeaseLeasesRequest()).leases:
        request = pb.LeaseTimeToLiveRequest(ID=each.ID, keys=True)
        status = calls("Lease/LeaseTimeToLive", request)
        leases[each.ID] = (status.grantedTTL, sorted(status.keys))
    return leases


def users_of(calls):
    """The roles of each."""
    users = {}
    for name in calls("Auth/UserList", pb.AuthUserListRequest()).users:
        got = calls("Auth/UserGet", pb.AuthUserGetRequest(name=name))
        users[name] = list(got.roles)
    return users


def roles_of(calls):
    """Encoded; of root nothing, as releases differ in what they say of it: it permits everything."""
    roles = {}
    for name in calls("Auth/RoleList", pb.AuthRoleListRequest()).roles:
        role = calls("Auth/RoleGet", pb.AuthRoleGetRequest(role=name))
        role.ClearField("header")
        if name == "root":
            role.Clear()
        roles[name] = role.SerializeToString()
    return roles


def assert_passwords(calls):
    """Turns authentication on, and checks that only the passwords from populate() are accepted."""
    calls("Auth/AuthEnable", pb.AuthEnableRequest())
    for name in ("root", "reader"):
        login = pb.AuthenticateRequest(name=name, password=f"of {name}")
        assert calls("Auth/Authenticate", login).token
        login.password = "another"
        with pytest.raises(grpc.RpcError, match="invalid user ID or password"):
            calls("Auth/Authenticate", login)


def run(program, *words):
    """etcdctl and etcdutl log to stderr; what counts is stdout and the status."""
    environment = {**os.environ, "ETCDCTL_API": "3"}
    return subprocess.run([*program, *words], capture_output=True, text=True, timeout=180, env=environment)


def done(program, *words):
    finished = run(program, *words)
    assert finished.returncode == 0, f"{words} ended with {finished.returncode}: {finished.stderr[-2000:]}"
    return finished.stdout


def restore(program, snapshot, member, *more):
    """Into the member's data directory, with the flags it will be started with."""
    flags = [word for name in RESTORE_FLAGS for word in (f"--{name}", member.flag(name))]
    done(program, "snapshot", "restore", str(snapshot), *flags, *more)
