"""Converts users, roles and the authentication state between kvstore's AUTH table and the three buckets (tables) in
which etcd stores them.

Both store bcrypt hashes of passwords. Login tokens are not converted, so clients have to log in again.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import BadDatabase
from kvstore.member.state.auth.store import STATE, STATE_KEY, AuthStore, role_place, user_place
from kvstore.member.state.encoding.records import AUTH
from kvstore.member.state.storage.reader import Reader
from kvstore.pb.authpb_pb2 import Role, User
from kvstore.pb.internal_pb2 import UserRecord

Items = list[tuple[bytes, bytes]]
_ON, _OFF = b"\1", b"\0"


def to_etcd(reader: Reader) -> tuple[Items, Items, Items]:
    """Returns the items of etcd's buckets auth, authRoles and authUsers."""
    store = AuthStore()
    store.load(reader)
    state = [
        (schema.AUTH_ENABLED, _ON if store.enabled else _OFF),
        (schema.AUTH_REVISION, schema.U64.pack(store.revision)),
    ]
    roles = ((role.name, _encoded(role)) for role in store.roles.values())
    users = ((record.user.name, _encoded(record.user)) for record in store.users.values())
    return state, sorted(roles), sorted(users)


@dataclass
class Users:
    """The result of from_etcd()."""

    enabled: bool = False
    roles: list[str] = field(default_factory=list)
    users: list[str] = field(default_factory=list)
    operations: dict[tuple[int, bytes], bytes | None] = field(default_factory=dict)  # rows for the AUTH table


def from_etcd(
    state: Iterable[tuple[bytes, bytes]],
    roles: Iterable[tuple[bytes, bytes]],
    users: Iterable[tuple[bytes, bytes]],
) -> Users:
    """Converts the items of etcd's three buckets. Raises BadDatabase."""
    result, state_items = Users(), dict(state)
    result.enabled = state_items.get(schema.AUTH_ENABLED) == _ON
    revision = int.from_bytes(state_items.get(schema.AUTH_REVISION, b"\1"), "big")  # 1 if it is not stored
    for key, value in roles:
        role = Role.FromString(value)
        result.roles.append(_name(key, role.name))
        result.operations[AUTH, role_place(result.roles[-1])] = value
    for key, value in users:
        user = User.FromString(value)
        result.users.append(_name(key, user.name))
        # Setting changed_revision invalidates the user's tokens from earlier auth revisions.
        record = UserRecord(user=user, changed_revision=revision)
        result.operations[AUTH, user_place(result.users[-1])] = record.SerializeToString()
    if result.enabled or result.operations or revision > 1:
        result.operations[AUTH, STATE_KEY] = STATE.pack(result.enabled, revision, 0)
    return result


def _encoded(message: Role | User) -> bytes:
    return message.SerializeToString(deterministic=True)


def _name(key: bytes, name: bytes) -> str:
    if key != name:
        raise BadDatabase(f"{name[:64]!r} is stored as {key[:64]!r}")
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise BadDatabase(f"{name[:64]!r} is not a valid name") from None
