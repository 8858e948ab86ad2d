"""Applies the commands that change users and roles, or enable and disable authentication.

As in applier.py, a command either raises a StoreError before it changes anything, or takes effect completely and
identically on every member. The proposing member has already computed anything that is slow or needs a clock or
randomness (hashes and tokens).

The rules and errors are etcd's (auth/store.go), with three differences: empty ranges cannot be granted, unknown
permission types cannot be granted, and granting the same range twice results in one permission.
"""

import base64
import binascii
from collections.abc import Callable

from kvstore import errors
from kvstore.member.commands import Kind
from kvstore.member.state.auth.store import (
    ROOT,
    STATE,
    STATE_KEY,
    AuthStore,
    Identity,
    role_place,
    user_place,
)
from kvstore.member.state.encoding.records import AUTH
from kvstore.member.state.storage.write_buffer import WriteBuffer
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission, Role, User
from kvstore.pb.internal_pb2 import TokenGrant, UserRecord
from kvstore.shared.certs_layout import REVOCATION_ROLE

_PERMISSION_TYPES = (Permission.READ, Permission.WRITE, Permission.READWRITE)


class AuthCommands:
    """Applies authentication commands to the AuthStore, and adds the changed records to the write buffer."""

    def __init__(self, auth: AuthStore, write_buffer: WriteBuffer) -> None:
        self._auth = auth
        self._write_buffer = write_buffer
        self.index = 0
        """The log index of the entry that is being applied."""

    def handlers(self) -> dict[int, Callable[[bytes], bytes]]:
        return {
            Kind.TOKEN_GRANT: self._token_grant,
            Kind.AUTH_ENABLE: self._enable,
            Kind.AUTH_DISABLE: self._disable,
            Kind.USER_ADD: self._user_add,
            Kind.USER_DELETE: self._user_delete,
            Kind.USER_CHANGE_PASSWORD: self._user_change_password,
            Kind.USER_GRANT_ROLE: self._user_grant_role,
            Kind.USER_REVOKE_ROLE: self._user_revoke_role,
            Kind.ROLE_ADD: self._role_add,
            Kind.ROLE_DELETE: self._role_delete,
            Kind.ROLE_GRANT_PERMISSION: self._role_grant_permission,
            Kind.ROLE_REVOKE_PERMISSION: self._role_revoke_permission,
        }

    # Enabling and disabling authentication, and granting tokens

    def _enable(self, payload: bytes) -> bytes:
        """Enables authentication. As in etcd, the auth revision stays the same, because no user is modified."""
        auth = self._auth
        if auth.enabled:
            return b""
        record = auth.users.get(ROOT)
        if record is None:
            raise errors.RootUserMissing
        if ROOT not in record.user.roles:
            raise errors.RootRoleMissing
        auth.enabled = True
        self._store_state()
        return b""

    def _disable(self, payload: bytes) -> bytes:
        auth = self._auth
        if auth.enabled:
            auth.enabled = False
            auth.tokens.clear()
            auth.min_valid_revision = auth.revision + 1
            self._advance_revision()
        return b""

    def _token_grant(self, payload: bytes) -> bytes:
        """Grants a token of etcd's type "simple". The command is rejected if the password has changed since the
        proposing member verified it."""
        auth, grant = self._auth, TokenGrant.FromString(payload)
        if not auth.enabled:
            raise errors.AuthNotEnabled
        identity = Identity(grant.user, grant.revision)
        if not auth.holds(identity):
            raise errors.AuthenticationFailed
        token = f"{grant.letters}.{self.index}"
        auth.tokens[token] = identity
        return pb.AuthenticateResponse(token=token).SerializeToString()

    # Users

    def _user(self, name: str) -> UserRecord:
        record = self._auth.users.get(name)
        if record is None:
            raise errors.UserNotFound
        return record

    def _user_add(self, payload: bytes) -> bytes:
        request = pb.AuthUserAddRequest.FromString(payload)
        if not request.name:
            raise errors.NoUserName
        if request.name in self._auth.users:
            raise errors.UserExists
        no_password = request.options.no_password
        user = User(name=request.name.encode())
        user.options.no_password = no_password
        if not no_password:
            user.password = _decode_password_hash(request.hashedPassword)
        record = self._auth.users[request.name] = UserRecord(user=user)
        record.changed_revision = self._auth.revision + 1
        return self._user_changed(request.name, may_restrict=False)

    def _user_delete(self, payload: bytes) -> bytes:
        name = pb.AuthUserDeleteRequest.FromString(payload).name
        if self._auth.enabled and name == ROOT:
            raise errors.InvalidAuthManagement
        self._user(name)  # raises UserNotFound
        del self._auth.users[name]
        return self._user_changed(name)

    def _user_change_password(self, payload: bytes) -> bytes:
        """Changes a user's password. A user who was created with the option no_password still has no password."""
        request = pb.AuthUserChangePasswordRequest.FromString(payload)
        record = self._user(request.name)
        if not record.user.options.no_password:
            record.user.password = _decode_password_hash(request.hashedPassword)
        record.changed_revision = self._auth.revision + 1
        return self._user_changed(request.name)

    def _user_grant_role(self, payload: bytes) -> bytes:
        """Grants a role to a user. The role `root` can be granted even if it has not been created."""
        request = pb.AuthUserGrantRoleRequest.FromString(payload)
        user = self._user(request.user).user
        if request.role != ROOT and request.role not in self._auth.roles:
            raise errors.RoleNotFound
        if request.role not in user.roles:
            user.roles[:] = sorted([*user.roles, request.role])
            self._user_changed(request.user, may_restrict=False)
        return b""

    def _user_revoke_role(self, payload: bytes) -> bytes:
        request = pb.AuthUserRevokeRoleRequest.FromString(payload)
        if self._auth.enabled and request.name == ROOT == request.role:
            raise errors.InvalidAuthManagement
        user = self._user(request.name).user
        if request.role not in user.roles:
            raise errors.RoleNotGranted
        user.roles.remove(request.role)
        return self._user_changed(request.name)

    # Roles

    def _role(self, name: str) -> Role:
        role = self._auth.roles.get(name)
        if role is None:
            raise errors.RoleNotFound
        return role

    def _role_add(self, payload: bytes) -> bytes:
        name = pb.AuthRoleAddRequest.FromString(payload).name
        if not name:
            raise errors.NoRoleName
        if name in self._auth.roles:
            raise errors.RoleExists
        self._auth.roles[name] = Role(name=name.encode())
        return self._role_changed(name, may_restrict=name.startswith(REVOCATION_ROLE))

    def _role_delete(self, payload: bytes) -> bytes:
        """Deletes a role, and removes it from all users."""
        name = pb.AuthRoleDeleteRequest.FromString(payload).role
        if self._auth.enabled and name == ROOT:
            raise errors.InvalidAuthManagement
        self._role(name)  # raises RoleNotFound
        del self._auth.roles[name]
        for user_name, record in self._auth.users.items():
            if name in record.user.roles:
                record.user.roles.remove(name)
                self._store_user(user_name)
        return self._role_changed(name)

    def _role_grant_permission(self, payload: bytes) -> bytes:
        request = pb.AuthRoleGrantPermissionRequest.FromString(payload)
        if not request.HasField("perm") or request.perm.permType not in _PERMISSION_TYPES:
            raise errors.NoPermissionGiven
        new_permission = request.perm
        if not new_permission.key or (
            new_permission.range_end not in (b"", b"\0") and new_permission.range_end <= new_permission.key
        ):
            raise errors.InvalidAuthManagement
        role = self._role(request.name)
        permissions = [
            permission for permission in role.keyPermission if not _same_keys(permission, new_permission)
        ]
        permissions.append(new_permission)
        replaces_another = any(
            _same_keys(old, new_permission) and old != new_permission for old in role.keyPermission
        )
        permissions.sort(key=lambda permission: (permission.key, permission.range_end))
        del role.keyPermission[:]
        role.keyPermission.extend(permissions)
        return self._role_changed(request.name, may_restrict=replaces_another)

    def _role_revoke_permission(self, payload: bytes) -> bytes:
        request = pb.AuthRoleRevokePermissionRequest.FromString(payload)
        role = self._role(request.role)
        revoked_permission = Permission(key=request.key, range_end=request.range_end)
        remaining_permissions = [
            permission for permission in role.keyPermission if not _same_keys(permission, revoked_permission)
        ]
        if len(remaining_permissions) == len(role.keyPermission):
            raise errors.PermissionNotGranted
        del role.keyPermission[:]
        role.keyPermission.extend(remaining_permissions)
        return self._role_changed(request.role)

    def forget_changes(self) -> None:
        """Invalidates all identities that were authenticated before the current auth revision."""
        auth = self._auth
        auth.min_valid_revision = auth.revision
        for name, record in auth.users.items():
            record.changed_revision = auth.revision
            self._store_user(name)
        self._store_state()

    # Storing

    def _advance_revision(self, *, may_restrict: bool = True) -> None:
        """Completes a change. Open streams are checked again only if it may restrict a client. Each enrollment adds
        users and roles, so checking after every change would take time quadratic in the number of hosts."""
        auth = self._auth
        needs_check = auth.changed or may_restrict
        auth.revision += 1
        self._store_state()
        auth.changed = needs_check

    def _store_state(self) -> None:
        auth = self._auth
        state = STATE.pack(auth.enabled, auth.revision, auth.min_valid_revision)
        self._write_buffer.active_memtable.operations[AUTH, STATE_KEY] = state
        auth.forget_accesses()

    def _store_user(self, name: str) -> None:
        """Stores a user, and replaces the message in memory with a copy. Protobuf frees the former contents of a
        field only together with the whole message."""
        record, content = self._auth.users.get(name), None
        if record is not None:
            content = record.SerializeToString()
            self._auth.users[name] = UserRecord.FromString(content)
        self._auth.count_memory(user_place(name), content)
        self._write_buffer.active_memtable.operations[AUTH, user_place(name)] = content

    def _user_changed(self, name: str, *, may_restrict: bool = True) -> bytes:
        """Stores a changed user, and returns the empty response body."""
        self._store_user(name)
        self._advance_revision(may_restrict=may_restrict)
        return b""

    def _role_changed(self, name: str, *, may_restrict: bool = True) -> bytes:
        """Stores a changed role as _store_user() stores a user, and returns the empty response body."""
        role, content = self._auth.roles.get(name), None
        if role is not None:
            content = role.SerializeToString()
            self._auth.roles[name] = Role.FromString(content)
        self._auth.count_memory(role_place(name), content, 0 if role is None else len(role.keyPermission))
        self._write_buffer.active_memtable.operations[AUTH, role_place(name)] = content
        self._advance_revision(may_restrict=may_restrict)
        return b""


def _same_keys(one: Permission, other: Permission) -> bool:
    return one.key == other.key and one.range_end == other.range_end


def _decode_password_hash(text: str) -> bytes:
    """Decodes a base64 password hash, which the proposing member has validated. If decoding fails, returns b"", which
    matches no password."""
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        return b""
