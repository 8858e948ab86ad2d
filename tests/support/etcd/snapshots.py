"""Fills a store with varied data, and reads all of it back, so that tests can compare a copy with its original.

A parameter named `calls` is a gRPC client of one member (the launcher's Calls), which is called with the name of an RPC
and a request. The password of the user NAME is "of NAME".
"""

import os
import subprocess
from dataclasses import dataclass

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission

RESTORE_FLAGS = (
    "name",
    "data-dir",
    "initial-cluster",
    "initial-advertise-peer-urls",
)
LEASES = {0x1234ABCD: 3600, 7: 600, 2**62: 90_000}  # the TTL in seconds by lease ID


@dataclass(frozen=True)
class Contents:
    """Everything that a client can read from one store."""

    revision: int
    # Each row is (key, value, create revision, mod revision, version, lease).
    newest: list[tuple[bytes, bytes, int, int, int, int]]
    # Each row is the revision that was read, followed by the same fields.
    history: list[tuple[int, bytes, bytes, int, int, int, int]]
    leases: dict[int, tuple[int, list[bytes]]]
    users: dict[str, list[str]]
    roles: dict[str, bytes]


def populate(calls):
    """Writes users, roles, leases and every kind of key history, and compacts in the middle of that history."""
    for name in ("root", "reader"):
        calls("Auth/RoleAdd", pb.AuthRoleAddRequest(name=name))
        user = pb.AuthUserAddRequest(name=name, password=f"of {name}")
        calls("Auth/UserAdd", user)
        role_grant = pb.AuthUserGrantRoleRequest(user=name, role=name)
        calls("Auth/UserGrantRole", role_grant)
    permission_grant = pb.AuthRoleGrantPermissionRequest(
        name="reader", perm=Permission(key=b"k", range_end=b"l")
    )
    calls("Auth/RoleGrantPermission", permission_grant)
    for lease_id, ttl in LEASES.items():
        calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=lease_id, TTL=ttl))
    for number in range(40):
        calls.put(b"k%d" % (number % 10), b"v%d" % number)
    calls.delete(b"k3")
    calls.put(b"gone", b"soon")
    calls.delete(b"gone")
    revision = calls.range_all().header.revision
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
    """Reads the store's Contents, with the history from revision `since` on."""
    current = calls.range_all()
    current_rows = [
        (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in current.kvs
    ]
    history = []
    for revision in range(since, current.header.revision + 1):
        for kv in calls.range_all(revision).kvs:
            history.append(
                (revision, kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
            )
    return Contents(
        current.header.revision, current_rows, history, leases_of(calls), users_of(calls), roles_of(calls)
    )


def leases_of(calls):
    """Returns the granted TTL and the keys of each lease."""
    leases = {}
    for lease in calls("Lease/LeaseLeases", pb.LeaseLeasesRequest()).leases:
        request = pb.LeaseTimeToLiveRequest(ID=lease.ID, keys=True)
        status = calls("Lease/LeaseTimeToLive", request)
        leases[lease.ID] = (status.grantedTTL, sorted(status.keys))
    return leases


def users_of(calls):
    """Returns the roles of each user."""
    users = {}
    for name in calls("Auth/UserList", pb.AuthUserListRequest()).users:
        user = calls("Auth/UserGet", pb.AuthUserGetRequest(name=name))
        users[name] = list(user.roles)
    return users


def roles_of(calls):
    """Returns each role serialized. The root role is left empty, because etcd releases describe it differently."""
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
    """Runs kvctl, etcdctl or etcdutl, and returns the CompletedProcess. etcd's tools log to stderr even on success."""
    environment = {**os.environ, "ETCDCTL_API": "3"}
    return subprocess.run([*program, *words], capture_output=True, text=True, timeout=180, env=environment)


def output_of(program, *words):
    """Calls run(), asserts that the command succeeded, and returns its stdout."""
    process = run(program, *words)
    assert process.returncode == 0, f"{words} exited with {process.returncode}: {process.stderr[-2000:]}"
    return process.stdout


def restore(program, snapshot, member, *extra_flags):
    """Restores a snapshot into a member's data directory, with the member's own flags."""
    flags = [word for name in RESTORE_FLAGS for word in (f"--{name}", member.flag(name))]
    output_of(program, "snapshot", "restore", str(snapshot), *flags, *extra_flags)
