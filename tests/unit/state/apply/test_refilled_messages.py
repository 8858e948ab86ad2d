"""Repeating a command does not grow the memory. Protobuf never frees the former contents of a message's field."""

import pytest

from kvstore.member.commands import Kind
from kvstore.member.process_memory import anonymous_bytes
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.state.harness import Replica

NAME = "n" * 100_000
PERMISSION = {"key": NAME.encode()}
REPEATED = {
    "permission": [
        (Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name=NAME, perm=PERMISSION)),
        (Kind.ROLE_REVOKE_PERMISSION, pb.AuthRoleRevokePermissionRequest(role=NAME, **PERMISSION)),
    ],
    "role of a user": [
        (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="user", role=NAME)),
        (Kind.USER_REVOKE_ROLE, pb.AuthUserRevokeRoleRequest(name="user", role=NAME)),
    ],
    "password": [
        (Kind.USER_CHANGE_PASSWORD, pb.AuthUserChangePasswordRequest(name="user", hashedPassword=NAME))
    ],
}


@pytest.mark.skipif(not anonymous_bytes(), reason="needs /proc")
@pytest.mark.parametrize("commands", REPEATED.values(), ids=REPEATED)
def test_changes_of_users_and_roles_leak_nothing(tmp_path, commands):
    replica = Replica(tmp_path)
    replica.do(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=NAME))
    replica.do(Kind.USER_ADD, pb.AuthUserAddRequest(name="user"))
    before = anonymous_bytes()
    for _ in range(500):
        for kind, request in commands:
            replica.machine._applier._handlers[kind](request.SerializeToString())
    assert anonymous_bytes() - before < 10 << 20  # A leak would take 35 MiB or more.
