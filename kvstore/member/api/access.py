"""Defines which users may call each RPC while authentication is enabled. The table has one row per method path.

A path without a row is rejected, even for root, so forgetting to list a new method does not open a security hole.
tests/unit/api/test_access.py compares the table with the protos.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum

from google.protobuf import message_factory
from google.protobuf.message import Message

from kvstore.pb import (
    changes_pb2,
    etcdserverpb_pb2,
    health_pb2,
    overview_pb2,
    quota_pb2,
    readiness_pb2,
    v3electionpb_pb2,
    v3lockpb_pb2,
)


class Rule(Enum):
    OPEN = "any client, without authentication"
    USER = "any user"
    ROOT = "users with the role root"
    BACKUP = "like ROOT, and users with the role kvstore:backup who may read all keys"
    REQUEST = "depends on the contents of the request (kvstore/member/state/auth/authorize.py)"
    MESSAGE = "like REQUEST, but the service checks each message of a long-lived stream"


def _under(service: str, rule: Rule, names: str) -> dict[str, Rule]:
    return {f"/{service}/{name}": rule for name in names.split()}


RULES: Mapping[str, Rule] = {
    **_under("etcdserverpb.KV", Rule.REQUEST, "Range RangeStream Put DeleteRange Txn"),
    **_under("etcdserverpb.KV", Rule.ROOT, "Compact"),
    **_under("etcdserverpb.Watch", Rule.MESSAGE, "Watch"),
    # LeaseLeases also requires read permission for the keys of every lease. The service checks that.
    **_under("etcdserverpb.Lease", Rule.USER, "LeaseGrant LeaseLeases"),
    **_under("etcdserverpb.Lease", Rule.REQUEST, "LeaseRevoke LeaseTimeToLive"),
    **_under("etcdserverpb.Lease", Rule.MESSAGE, "LeaseKeepAlive"),
    **_under("etcdserverpb.Cluster", Rule.USER, "MemberList"),
    **_under("etcdserverpb.Cluster", Rule.ROOT, "MemberAdd MemberRemove MemberUpdate MemberPromote"),
    **_under("kvstore.Cluster", Rule.ROOT, "MemberAdd MemberAddReadOnly Cutover Successor"),
    **_under("etcdserverpb.Maintenance", Rule.USER, "Status"),
    **_under("etcdserverpb.Maintenance", Rule.REQUEST, "Alarm"),
    **_under("etcdserverpb.Maintenance", Rule.ROOT, "Defragment Hash HashKV MoveLeader Downgrade"),
    **_under("etcdserverpb.Maintenance", Rule.BACKUP, "Snapshot"),
    **_under("etcdserverpb.Auth", Rule.OPEN, "AuthStatus Authenticate"),
    **_under("etcdserverpb.Auth", Rule.REQUEST, "UserGet RoleGet"),
    **_under("etcdserverpb.Auth", Rule.ROOT, "AuthEnable AuthDisable UserAdd UserList UserDelete"),
    **_under("etcdserverpb.Auth", Rule.ROOT, "UserChangePassword UserGrantRole UserRevokeRole"),
    **_under("etcdserverpb.Auth", Rule.ROOT, "RoleAdd RoleList RoleDelete"),
    **_under("etcdserverpb.Auth", Rule.ROOT, "RoleGrantPermission RoleRevokePermission"),
    **_under("v3lockpb.Lock", Rule.REQUEST, "Lock Unlock"),
    **_under("v3electionpb.Election", Rule.REQUEST, "Campaign Proclaim Leader Observe Resign"),
    **_under("kvstore.v1.Readiness", Rule.MESSAGE, "Announce"),
    **_under("kvstore.v1.Readiness", Rule.REQUEST, "Hints"),
    **_under("kvstore.v1.Overview", Rule.USER, "Watch Routed"),
    **_under("kvstore.v1.Overview", Rule.ROOT, "Clients"),
    **_under("kvstore.v1.Certificates", Rule.ROOT, "Status"),
    **_under("kvstore.v1.Changes", Rule.REQUEST, "List Versions"),
    **_under("kvstore.v1.Quota", Rule.ROOT, "Set Remove"),
    **_under("kvstore.v1.Quota", Rule.REQUEST, "Get"),
    **_under("kvstore.v1.Quota", Rule.USER, "List"),
    **_under("grpc.health.v1.Health", Rule.OPEN, "Check Watch"),
    **_under("grpc.reflection.v1.ServerReflection", Rule.OPEN, "ServerReflectionInfo"),
    **_under("grpc.reflection.v1alpha.ServerReflection", Rule.OPEN, "ServerReflectionInfo"),
}


def _requests() -> dict[str, type[Message]]:
    request_types: dict[str, type[Message]] = {}
    for module in (
        *(etcdserverpb_pb2, v3lockpb_pb2, v3electionpb_pb2),
        *(health_pb2, readiness_pb2, quota_pb2, overview_pb2, changes_pb2),
    ):
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                kind = message_factory.GetMessageClass(method.input_type)
                request_types[f"/{service.full_name}/{method.name}"] = kind
    return request_types


REQUESTS: Mapping[str, type[Message]] = _requests()
"""The request type of each path in the protos."""
