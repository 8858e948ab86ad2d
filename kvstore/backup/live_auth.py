"""Copies users and roles of a running cluster. The API does not return password hashes, so users get no password."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvstore.backup.migration_stores import MigrationStore
from kvstore.client.errors import ClientError, PermissionDenied, Unauthenticated, Unimplemented, may_pass
from kvstore.client.rpc.methods import ROLE_ADD, ROLE_GRANT_PERMISSION, USER_ADD, USER_GRANT_ROLE
from kvstore.pb import etcdserverpb_pb2 as pb

ROOT = "root"


@dataclass
class Copied:
    """The names of the copied users and roles."""

    roles: list[str] = field(default_factory=list)
    users: list[str] = field(default_factory=list)
    problem: str = ""  # why the copy is incomplete, or "" if it is complete


async def auth_revision(store: MigrationStore) -> int:
    """Returns the authentication revision, which increases with each change of a user or a role."""
    return (await store.client.auth_status()).revision


async def copy_auth(source: MigrationStore, target: MigrationStore, found: Copied) -> None:
    """Adds missing roles with their permissions, and missing users with their roles. Authentication stays off, because
    no user could log in without a password. Safe to repeat. Raises ClientError if a cluster does not respond."""
    client, to_target = source.client, target.client.caller.read
    try:
        roles = {name: await client.role_get(name) for name in await client.roles()}
        users = {name: await client.user_get(name) for name in await client.users()}
    except (PermissionDenied, Unauthenticated, Unimplemented) as error:
        found.problem = f"cannot read users and roles of the source: {error}"
        return
    if not roles and not users:
        return
    found.roles = list(roles)
    try:
        existing = await target.client.roles()
        for name, permissions in roles.items():
            if name not in existing:
                await to_target(ROLE_ADD, pb.AuthRoleAddRequest(name=name))
            for permission in permissions if name != ROOT else ():  # the root role always has all permissions
                perm = {"permType": permission.kind, "key": permission.key, "range_end": permission.range_end}
                await to_target(
                    ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name=name, perm=perm)
                )
        existing = await target.client.users()
        for name, granted in users.items():
            if name not in existing:
                await to_target(USER_ADD, pb.AuthUserAddRequest(name=name, options={"no_password": True}))
                found.users.append(name)
            for role in granted:
                await to_target(USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=role))
    except ClientError as error:
        if may_pass(error):
            raise
        found.problem = f"the target rejected them: {error}"
