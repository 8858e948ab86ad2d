"""The users and roles in etcd's database, in a form that can be compared."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from kvstore.etcd_db import schema
from kvstore.etcd_db.reader import Database
from kvstore.pb.authpb_pb2 import Role, User

Items = Iterable[tuple[bytes, bytes]]


@dataclass(frozen=True)
class Accounts:
    """The contents of the buckets auth, authRoles and authUsers. Users and roles are listed by name."""

    enabled: bool = False
    revision: int = 1
    roles: dict[bytes, Role] = field(default_factory=dict)
    users: dict[bytes, User] = field(default_factory=dict)


def read(database: Database) -> Accounts:
    """Reads the accounts of a database or a snapshot. Raises BadDatabase."""
    return decode(*map(database.values, (schema.AUTH, schema.AUTH_ROLES, schema.AUTH_USERS)))


def decode(state: Items, roles: Items, users: Items) -> Accounts:
    """Decodes the items of the three buckets."""
    auth_state = dict(state)
    return Accounts(
        auth_state.get(schema.AUTH_ENABLED) == b"\1",
        max(1, int.from_bytes(auth_state.get(schema.AUTH_REVISION, b""))),
        {name: Role.FromString(value) for name, value in roles},
        {name: User.FromString(value) for name, value in users},
    )


def differences(one: Accounts, other: Accounts) -> list[str]:
    """Describes each difference that affects who may do what. The auth revision is not such a difference."""
    messages = ["authentication is enabled on only one side"] if one.enabled != other.enabled else []
    for name in sorted(one.users.keys() | other.users.keys()):
        user, counterpart = one.users.get(name), other.users.get(name)
        if user is None or counterpart is None:
            messages.append(f"user {_shown(name)} exists on only one side")
            continue
        if (user.password, user.options.no_password) != (
            counterpart.password,
            counterpart.options.no_password,
        ):
            messages.append(f"the password of user {_shown(name)} differs")
        if set(user.roles) != set(counterpart.roles):
            messages.append(f"the roles of user {_shown(name)} differ")
    for name in sorted(one.roles.keys() | other.roles.keys()):
        if name not in one.roles or name not in other.roles:
            messages.append(f"role {_shown(name)} exists on only one side")
        elif _permissions(one.roles[name]) != _permissions(other.roles[name]):
            messages.append(f"the permissions of role {_shown(name)} differ")
    return messages


def _permissions(role: Role) -> set[tuple[int, bytes, bytes]]:
    """Returns (type, key, range end) for each permission of the role."""
    return {(permission.permType, permission.key, permission.range_end) for permission in role.keyPermission}


def _shown(name: bytes) -> str:
    return repr(name.decode(errors="replace"))
