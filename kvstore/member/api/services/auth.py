"""etcdserverpb.Auth: users, roles, permissions, and logging in with a password for a token.

Passwords do not leave this module: the member that receives the request computes the hash, and only the hash is
replicated. A change is acknowledged once this member has applied it, and a read is served after a read index. The guard
(api/guard.py) checks permissions when a request arrives. Reads check them again before responding, because a change may
have been applied in between.
"""

import base64
import math
from collections.abc import Callable
from functools import partial

from google.protobuf.message import Message

from kvstore import errors, log
from kvstore.errors import fail
from kvstore.member.api.context import Context, Custom, Reply, Then
from kvstore.member.api.passwords import Passwords, Run
from kvstore.member.api.tokens import JwtTokens
from kvstore.member.commands import Kind
from kvstore.member.replication.lease_clock import LeaseClock
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.auth.store import ROOT, Identity
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from kvstore.pb.internal_pb2 import TokenGrant
from kvstore.rpc import Methods, UnaryCall, UnaryMethod

_ROOT_PERMISSION = Permission(permType=Permission.READWRITE, range_end=b"\0")
"""The permission of the role root, as etcd lists it."""


class AuthService:
    """Implements the RPCs of etcdserverpb.Auth."""

    def __init__(self, context: Context, passwords: Passwords, run: Run, lease_clock: LeaseClock) -> None:
        self._lease_clock = lease_clock
        self._context = context
        self._auth = context.auth
        self._passwords = passwords
        self._run = run

    def methods(self) -> Methods:
        unary = self._context.unary
        methods: dict[str, UnaryMethod] = {
            "AuthEnable": self._write(Kind.AUTH_ENABLE, pb.AuthEnableRequest),
            "AuthDisable": self._write(Kind.AUTH_DISABLE, pb.AuthDisableRequest),
            "AuthStatus": self._read(pb.AuthStatusRequest, self._status),
            "Authenticate": unary(pb.AuthenticateRequest, self.authenticate),
            "UserAdd": unary(pb.AuthUserAddRequest, self.user_add),
            "UserGet": self._read(pb.AuthUserGetRequest, self._user_get),
            "UserList": self._read(pb.AuthUserListRequest, self._user_list),
            "UserDelete": self._write(Kind.USER_DELETE, pb.AuthUserDeleteRequest),
            "UserChangePassword": unary(pb.AuthUserChangePasswordRequest, self.user_change_password),
            "UserGrantRole": self._write(Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest),
            "UserRevokeRole": self._write(Kind.USER_REVOKE_ROLE, pb.AuthUserRevokeRoleRequest),
            "RoleAdd": self._write(Kind.ROLE_ADD, pb.AuthRoleAddRequest),
            "RoleGet": self._read(pb.AuthRoleGetRequest, self._role_get),
            "RoleList": self._read(pb.AuthRoleListRequest, self._role_list),
            "RoleDelete": self._write(Kind.ROLE_DELETE, pb.AuthRoleDeleteRequest),
            "RoleGrantPermission": self._write(Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest),
            "RoleRevokePermission": self._write(
                Kind.ROLE_REVOKE_PERMISSION, pb.AuthRoleRevokePermissionRequest
            ),
        }
        return {f"/etcdserverpb.Auth/{name}": method for name, method in methods.items()}

    # Changes

    def _write(self, kind: Kind, request: type[Message]) -> UnaryMethod:
        return self._context.unary(request, partial(self._replicate, kind))

    def _replicate(self, kind: Kind, call: UnaryCall, request: Message) -> None:
        context = self._context

        def applied(revision: int, body: bytes) -> None:
            log.info("auth: applied a change", change=kind.name.lower())
            call.reply(context.headers.encode(revision) + body)

        context.writes.submit(call, kind, request.SerializeToString(), Then(context, call, applied))

    def user_add(self, call: UnaryCall, request: pb.AuthUserAddRequest) -> None:
        if request.options.no_password:
            request.ClearField("password")
            request.ClearField("hashedPassword")
            self._replicate(Kind.USER_ADD, call, request)
        else:
            self._replicate_with_hash(call, Kind.USER_ADD, request, empty_password=True)

    def user_change_password(self, call: UnaryCall, request: pb.AuthUserChangePasswordRequest) -> None:
        """If the request has neither a password nor a hash, password login is disabled for the user, as in etcd. Unlike
        etcd, the member rejects a password that could never be used."""

        def change() -> None:
            self._context.guard.check(call, request)
            record = self._auth.users.get(request.name)
            if record and record.user.options.no_password and (request.password or request.hashedPassword):
                raise errors.UserWithoutPassword
            self._replicate_with_hash(call, Kind.USER_CHANGE_PASSWORD, request, empty_password=False)

        self._context.read(call, change)  # another member may have just added the user

    def _replicate_with_hash(
        self,
        call: UnaryCall,
        kind: Kind,
        request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest,
        *,
        empty_password: bool,
    ) -> None:
        """Proposes the request with the password replaced by its hash. Without a password, the hash that the client
        supplied is used. If there is neither and `empty_password` is true, the empty string is hashed."""
        password = request.password
        request.ClearField("password")
        if not password and (request.hashedPassword or not empty_password):
            if request.hashedPassword and not self._passwords.usable(_from_base64(request.hashedPassword)):
                raise errors.BadPasswordHash
            self._replicate(kind, call, request)
            return

        def on_hashed(hashed: bytes | errors.Internal) -> None:
            if isinstance(hashed, errors.Internal):
                fail(call, hashed)
            elif not call.cancelled:
                request.hashedPassword = base64.b64encode(hashed).decode()
                self._replicate(kind, call, request)

        self._passwords.make(password, on_hashed)

    # Reads

    def _read[M: Message](self, kind: type[M], response: Callable[[M], Message]) -> UnaryMethod:
        context = self._context

        def read(call: UnaryCall, request: M) -> None:
            def answer() -> None:
                if kind is not pb.AuthStatusRequest:
                    context.guard.check(call, request)
                context.reply(call, response(request))

            context.read(call, answer)

        return context.unary(kind, read)

    def _status(self, request: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
        return pb.AuthStatusResponse(enabled=self._auth.enabled, authRevision=self._auth.revision)

    def _user_get(self, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        record = self._auth.users.get(request.name)
        if record is None:
            raise errors.UserNotFound
        return pb.AuthUserGetResponse(roles=record.user.roles)

    def _user_list(self, request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        return pb.AuthUserListResponse(users=sorted(self._auth.users, key=str.encode))

    def _role_get(self, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        role = self._auth.roles.get(request.role)
        if role is None:
            raise errors.RoleNotFound
        return pb.AuthRoleGetResponse(perm=[_ROOT_PERMISSION] if request.role == ROOT else role.keyPermission)

    def _role_list(self, request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        return pb.AuthRoleListResponse(roles=sorted(self._auth.roles, key=str.encode))

    # Logging in

    def authenticate(self, call: UnaryCall, request: pb.AuthenticateRequest) -> None:
        """Checks the password and returns a token. Without a leader, the member uses its local state and grants a token
        that no other member accepts, so that root can inspect the cluster after quorum is lost.

        The client may need the token to renew a lease, so each wait for the cluster is reported to the lease clock,
        which times the expiry of leases."""
        name, password = request.name, request.password
        if not self._context.driver.leader_id:
            self._check_password(call, name, password)
            return
        wait = self._lease_clock.begin_wait()

        def ready(problem: errors.StoreError | None) -> None:
            self._lease_clock.end_wait(wait)
            if problem is not None and self._context.driver.leader_id:
                fail(call, problem)
            elif not call.cancelled:
                self._check_password(call, name, password)

        self._context.driver.read(ready)

    def _check_password(self, call: UnaryCall, name: str, password: str) -> None:
        auth = self._auth
        if not auth.enabled:
            fail(call, errors.AuthNotEnabled())
            return
        record = auth.users.get(name)
        hashed = None if record is None or record.user.options.no_password else record.user.password
        identity = Identity(name, auth.revision)  # the auth revision at which this hash is current
        if hashed and not self._passwords.usable(hashed):
            log.warn("the stored hash of this password cannot be checked: set a new password", user=name)

        def checked(is_correct: bool) -> None:
            if is_correct:
                self._grant(call, identity)
            else:
                log.warn("invalid authentication was requested", user=name)
                fail(call, errors.AuthenticationFailed())

        try:
            self._passwords.check(
                name, hashed, password, checked, lambda: not call.cancelled, call.deadline or math.inf
            )
        except errors.StoreError as error:
            fail(call, error)

    def _grant(self, call: UnaryCall, identity: Identity) -> None:
        context, tokens = self._context, self._context.guard.tokens
        if not isinstance(tokens, JwtTokens):
            if not context.driver.leader_id:
                context.reply(call, pb.AuthenticateResponse(token=tokens.grant_locally(identity)))
                return
            grant = TokenGrant(user=identity.user, revision=identity.revision, letters=tokens.new_letters())
            wait = self._lease_clock.begin_wait()

            def granted(outcome: Outcome) -> None:
                self._lease_clock.end_wait(wait)
                Reply(context, call)(outcome)

            context.driver.enqueue(
                Kind.TOKEN_GRANT, grant.SerializeToString(), Custom(context, call, granted)
            )
        elif tokens.signs:

            def signed(token: str | errors.Internal) -> None:
                if isinstance(token, errors.Internal):
                    fail(call, token)
                else:
                    context.reply(call, pb.AuthenticateResponse(token=token))

            self._run(lambda: tokens.sign(identity), signed)
        else:
            fail(call, errors.TokensMadeElsewhere())


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""
