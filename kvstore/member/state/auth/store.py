"""The replicated part of authentication: users, roles, permissions, and whether authentication is enabled. Pure.

Every change increases the auth revision. An identity is authenticated, by password or token, at some auth revision. It
stays valid until that user is recreated or gets a new password, or until authentication is disabled. A change to one
user never invalidates the tokens of another.
"""

import struct
import sys
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.member.state.encoding.key_ranges import KeyRange, KeyRanges, key_range
from kvstore.member.state.encoding.records import AUTH, db_key_for_name
from kvstore.member.state.storage.tables import Tables
from kvstore.pb.authpb_pb2 import Permission, Role
from kvstore.pb.internal_pb2 import UserRecord

ROOT: Final = "root"
"""Name of the user that must exist, and of the role that permits everything."""
STATE_KEY: Final = b"state"
STATE: Final = struct.Struct(">BQQ")  # enabled, revision, min_valid_revision
_USER, _ROLE = b"u", b"r"  # prefixes of LMDB keys
_SHORT_MAX = 480  # a name with more bytes is hashed to fit into an LMDB key
RECORD_BYTES: Final = 1000
"""The memory of a user or a role, without its contents."""
RECORD_COPIES: Final = 6
"""The copies of an encoded user or role that exist while a change of it is stored."""
PERMISSION_BYTES: Final = 160
"""The memory of a permission, without its keys."""


class Identity(NamedTuple):
    """A user, and the auth revision at which the user was authenticated."""

    user: str
    revision: int


class Access:
    """The permissions of one user, from all roles together."""

    __slots__ = ("is_root", "memory_bytes", "reads", "roles", "user", "writes")

    def __init__(self, user: str, role_names: Iterable[str], roles: dict[str, Role]) -> None:
        self.user = user
        self.roles = frozenset(role_names)
        self.is_root = ROOT in self.roles
        reads: list[KeyRange] = []
        writes: list[KeyRange] = []
        self.memory_bytes = RECORD_BYTES
        for name in sorted(name for name in self.roles if name in roles):
            for permission in roles[name].keyPermission:
                keys = key_range(permission.key, permission.range_end)
                self.memory_bytes += PERMISSION_BYTES + len(keys[0]) + len(keys[1] or b"")
                if permission.permType in (Permission.READ, Permission.READWRITE):
                    reads.append(keys)
                if permission.permType in (Permission.WRITE, Permission.READWRITE):
                    writes.append(keys)
        self.reads = KeyRanges(reads)
        self.writes = KeyRanges(writes)

    def of_user(self, user: str) -> Access:
        """Returns the permissions of another user with the same roles. The key ranges are shared."""
        access = Access(user, self.roles, {})
        access.reads, access.writes = self.reads, self.writes
        return access

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        return self.is_root or self.reads.cover(*key_range(key, range_end))

    def may_write(self, key: bytes, range_end: bytes = b"") -> bool:
        return self.is_root or self.writes.cover(*key_range(key, range_end))


class AuthStore:
    """Holds the users, roles and simple tokens, and caches each user's merged permissions."""

    def __init__(self, cache_bytes_max: int = sys.maxsize) -> None:
        self.enabled = False
        self.revision = 1
        self.min_valid_revision = 0
        """Identities that were authenticated before this auth revision are invalid."""
        self.users: dict[str, UserRecord] = {}
        self.roles: dict[str, Role] = {}
        self.tokens: dict[str, Identity] = {}
        """The tokens of etcd's type "simple". They are granted through the log, and kept only in memory. Their expiry
        is not replicated (kvstore/member/api/tokens.py)."""
        self.changed = False
        """Set by every change that may restrict a client, so that open streams are checked again. StateMachine.turn()
        resets the flag."""
        self.memory_bytes = 0  # an estimate for all users and roles
        self._record_bytes: dict[bytes, int] = {}  # the parts of memory_bytes, by LMDB key
        self._accesses: dict[str, Access] = {}
        self._accesses_by_roles: dict[frozenset[str], Access] = {}
        self._cache_bytes_max = self._cache_bytes_left = cache_bytes_max

    def load(self, store: Tables) -> None:
        """Reads the stored state, at start and after a snapshot was installed."""
        state = store.get(AUTH, STATE_KEY)
        enabled, self.revision, self.min_valid_revision = (0, 1, 0) if state is None else STATE.unpack(state)
        self.users.clear()
        self.roles.clear()
        self._record_bytes.clear()
        self.memory_bytes = 0
        for db_key, value in store.table(AUTH):
            if db_key.startswith(_USER):
                record = UserRecord.FromString(value)
                self.users[record.user.name.decode()] = record
                self.count_memory(db_key, value)
            elif db_key.startswith(_ROLE):
                role = Role.FromString(value)
                self.roles[role.name.decode()] = role
                self.count_memory(db_key, value, len(role.keyPermission))
        self.enabled = bool(enabled)
        self.forget_accesses()

    def count_memory(self, db_key: bytes, encoded: bytes | None, permission_count: int = 0) -> None:
        """Updates `memory_bytes` for a user or role that was stored, or that was deleted if `encoded` is None."""
        self.memory_bytes -= self._record_bytes.pop(db_key, 0)
        if encoded is not None:
            size = RECORD_BYTES + RECORD_COPIES * len(encoded) + PERMISSION_BYTES * permission_count
            self._record_bytes[db_key] = size
            self.memory_bytes += size

    def access(self, user: str) -> Access | None:
        """Returns the user's permissions, or None if there is no such user."""
        access = self._accesses.get(user)
        if access is None:
            record = self.users.get(user)
            if record is None:
                return None
            # Each set of roles has a copy of the permissions of a shared role.
            if self._cache_bytes_left < 0:
                self._clear_cache()
            roles = frozenset(record.user.roles)
            if (alike := self._accesses_by_roles.get(roles)) is not None:
                access = alike.of_user(user)
            else:
                access = self._accesses_by_roles[roles] = Access(user, roles, self.roles)
            self._accesses[user] = access
            self._cache_bytes_left -= access.memory_bytes
        return access

    def forget_accesses(self) -> None:
        """Clears the cache of merged permissions, and sets `changed`."""
        self._clear_cache()
        self.changed = True

    def _clear_cache(self) -> None:
        self._accesses.clear()
        self._accesses_by_roles.clear()
        self._cache_bytes_left = self._cache_bytes_max

    def holds(self, identity: Identity) -> bool:
        """Whether the identity is still valid."""
        record = self.users.get(identity.user)
        return (
            record is not None
            and record.changed_revision <= identity.revision
            and self.min_valid_revision <= identity.revision
        )


def user_place(name: str) -> bytes:
    """Returns the LMDB key of a user's record."""
    return db_key_for_name(_USER, name.encode(), _SHORT_MAX)


def role_place(name: str) -> bytes:
    """Returns the LMDB key of a role's record."""
    return db_key_for_name(_ROLE, name.encode(), _SHORT_MAX)
