"""Copies and compares the users and roles of running clusters.

Only a snapshot contains password hashes, and etcd cannot create a user from a hash. Copied users therefore
get a random password, and the comparison downloads a snapshot of each cluster.
"""

import asyncio
import secrets
import tempfile
from dataclasses import dataclass, field, replace

from kvstore.client import Client, snapshot
from kvstore.client.errors import (
    ClientError,
    ConnectionLost,
    NoLeader,
    NoUserName,
    PermissionDenied,
    Unauthenticated,
    Unimplemented,
    Unreachable,
    may_pass,
)
from kvstore.client.rpc.methods import RANGE, ROLE_ADD, ROLE_GRANT_PERMISSION, USER_ADD, USER_GRANT_ROLE
from kvstore.etcd_db import accounts
from kvstore.etcd_db.accounts import Accounts
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Database
from kvstore.migration.migration_stores import MigrationFailed, MigrationStore, gathered
from kvstore.pb import etcdserverpb_pb2 as pb

ROOT = "root"
AuthVersion = tuple[bool, int]
"""Whether authentication is enabled, and the auth revision. Any change to users, roles or authentication
alters this pair."""


@dataclass
class AuthCopyResult:
    """The names of the copied users and roles."""

    roles: list[str] = field(default_factory=list)
    users: list[str] = field(default_factory=list)
    problem: str = ""  # why the copy is incomplete, or "" if it is complete


async def auth_version(store: MigrationStore) -> AuthVersion:
    """Returns the current version of the cluster's users and roles. Raises ClientError."""
    status = await store.client.auth_status()
    return status.enabled, status.revision


async def is_open(store: MigrationStore) -> bool:
    """Returns whether a client without a user, token or certificate can read the cluster's keys. Raises ClientError.

    This function attempts such a read, because etcd 3.4 lacks AuthStatus, later releases may reserve it for root, and
    it does not say whether clients need a certificate."""
    settings = store.client.caller.settings
    has_certificate = bool(settings.tls and settings.tls.cert_file)
    if not (settings.user or settings.token or has_certificate):
        return True
    endpoints = store.client.caller.choice.endpoints
    request = pb.RangeRequest(key=b"\0", count_only=True, serializable=True)
    async with Client(
        [endpoint.name for endpoint in endpoints],
        tls=settings.tls and replace(settings.tls, cert_file="", key_file=""),
        timeout_s=settings.timeout_s,
        dial_timeout_s=settings.dial_timeout_s,
    ) as anonymous:
        results = await asyncio.gather(
            *(anonymous.caller.at(endpoint, RANGE, request) for endpoint in endpoints), return_exceptions=True
        )
    errors = [result for result in results if isinstance(result, BaseException)]
    if len(errors) < len(results):
        return True
    # A server that requires a certificate closes the connection.
    rejections = (NoUserName, Unreachable, ConnectionLost) if has_certificate else (NoUserName,)
    if not any(isinstance(error, rejections) for error in errors):
        raise errors[0]
    return False


async def check_protection(source: MigrationStore, target: MigrationStore, advice: str) -> None:
    """Raises MigrationFailed with `advice` if the source is protected and the target is open. Raises ClientError."""
    if not await is_open(source) and await is_open(target):
        raise MigrationFailed(
            "the source requires a login or a client certificate, but the target would serve the copies to anyone: "
            f"run `kvctl user add root` and `kvctl auth enable` on the target and {advice}"
        )


async def compare_auth(source: MigrationStore, target: MigrationStore) -> list[str]:
    """Describes each difference in users, passwords, roles, permissions and whether authentication is enabled. Raises
    MigrationFailed if they cannot be compared, and ClientError if a cluster does not respond."""
    sides = await gathered([_accounts_of(source, "source"), _accounts_of(target, "target")])
    return accounts.differences(*sides)


async def _accounts_of(store: MigrationStore, name: str) -> Accounts:
    client = store.client
    try:
        if not await client.users() and not await client.roles():
            return Accounts()
        endpoint, is_current = await snapshot.latest(client.caller)
        if not is_current:
            raise NoLeader
        # The file has no name, so that no copy of the data remains if the process is killed.
        with tempfile.TemporaryFile() as file:
            async for chunk, _ in snapshot.snapshot(client.caller, endpoint):
                file.write(chunk)
            file.flush()
            with Database(f"/dev/fd/{file.fileno()}") as database:
                return accounts.read(database)
    except (PermissionDenied, Unauthenticated, Unimplemented, BadDatabase) as error:
        problem = f"{error}. The comparison needs a user with the root role on each cluster"
    except OSError as error:
        problem = f"{tempfile.gettempdir()}: {error.strerror}. Set TMPDIR to a directory with space for two snapshots"
    raise MigrationFailed(f"the users and roles of the {name} were not compared: {problem}")


async def copy_auth(
    source: MigrationStore, target: MigrationStore, copied: AuthCopyResult, *, random_passwords: bool
) -> None:
    """Adds missing roles with their permissions, and missing users with their roles. The result is recorded in
    `copied`, and the call is safe to repeat. Raises ClientError if a cluster does not respond.

    A user who is created without a password can never get one, hence `random_passwords`. Omit them only before
    compare_auth(), which accepts a copied user only if it has no password in either cluster."""
    client, send_to_target = source.client, target.client.caller.read
    try:
        roles = {name: await client.role_get(name) for name in await client.roles()}
        users = {name: await client.user_get(name) for name in await client.users()}
    except (PermissionDenied, Unauthenticated, Unimplemented) as error:
        copied.problem = f"cannot read users and roles of the source: {error}"
        return
    if not roles and not users:
        return
    copied.roles = list(roles)
    try:
        existing_names = await target.client.roles()
        for name, permissions in roles.items():
            if name not in existing_names:
                await send_to_target(ROLE_ADD, pb.AuthRoleAddRequest(name=name))
            for permission in permissions if name != ROOT else ():  # the root role always has all permissions
                perm = {"permType": permission.kind, "key": permission.key, "range_end": permission.range_end}
                await send_to_target(
                    ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name=name, perm=perm)
                )
        existing_names = await target.client.users()
        for name, role_names in users.items():
            if name not in existing_names:
                request = pb.AuthUserAddRequest(
                    name=name,
                    password=secrets.token_urlsafe() if random_passwords else "",
                    options={"no_password": not random_passwords},
                )
                await send_to_target(USER_ADD, request)
                copied.users.append(name)
            for role in role_names:
                await send_to_target(USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=role))
    except ClientError as error:
        if may_pass(error):
            raise
        copied.problem = f"the target rejected them: {error}"
