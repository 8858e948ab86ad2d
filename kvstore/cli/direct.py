"""The first attempt at a command's request, on a blocking connection. Importing asyncio and the client would take
longer than the rest of the command.

The attempt uses the endpoint that the client's first attempt would use. Retries, and the diagnosis of a
failure to connect, are left to the client.
"""

import time
from typing import Any, Self

from google.protobuf.message import Message

from kvstore.cli.options.settings import MAX_MESSAGE_BYTES, Settings
from kvstore.client.endpoints import NEXT_ENDPOINT_S, Endpoint, attempt_timeout_s, parse_endpoints
from kvstore.client.rpc import methods
from kvstore.client.transport.blocking import BlockingConnection
from kvstore.client.transport.heads import LEADER_METADATA
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire.frames import ConnectionFault
lazy from kvstore.client import errors
lazy from kvstore.client.rpc.login import REFUSALS, placeholder_token
lazy from kvstore.client.rpc.permissions import advise
lazy from kvstore.client.tls import Tls, TlsContext


class NeedsClient(Exception):
    """The request has had no effect, and the client must send it."""


class Retry(NeedsClient):
    """The attempt at `endpoint` has failed with `error`. The client has until `deadline`, in time.monotonic()."""

    def __init__(self, endpoint: Endpoint, error: errors.ClientError, deadline: float) -> None:
        super().__init__(error)
        self.endpoint, self.error, self.deadline = endpoint, error, deadline


class Direct:
    """A context manager for a connection to the first endpoint that accepts one."""

    def __init__(self, settings: Settings) -> None:
        """Raises NeedsClient for settings that only the client supports or reports."""
        if settings.debug or settings.max_request_bytes or settings.max_recv_bytes or settings.prompts:
            raise NeedsClient
        try:
            self.endpoints = parse_endpoints(settings.endpoints)
        except ValueError:
            raise NeedsClient from None
        login = f"{settings.user}{settings.password}"
        if not (login.isprintable() and settings.auth_jwt_token.isascii()) or any(
            endpoint.target.startswith("unix:") for endpoint in self.endpoints
        ):
            raise NeedsClient
        self._settings = settings
        self._tls = settings.tls()
        self._tls_context: TlsContext | None = None
        self._token: str | None = None  # None until the login

    def __enter__(self) -> Self:
        """Raises NeedsClient if no endpoint accepts a connection promptly."""
        settings, tls = self._settings, self._tls
        are_secure = [tls is not None if one.secure is None else one.secure for one in self.endpoints]
        try:
            if tls is not None or any(are_secure):
                self._tls_context = TlsContext(tls or Tls())
        except ValueError:
            raise NeedsClient from None
        deadline = time.monotonic() + settings.command_timeout_s
        for endpoint, is_secure in zip(self.endpoints, are_secure, strict=True):
            context = self._tls_context.loaded() if self._tls_context and is_secure else None
            timeout_s = min(NEXT_ENDPOINT_S, settings.dial_timeout_s, deadline - time.monotonic())
            try:
                self._connection = BlockingConnection(endpoint, context, MAX_MESSAGE_BYTES, timeout_s)
            except OSError, ValueError, ConnectionFault:
                continue
            self._endpoint, self._is_secure = endpoint, is_secure
            return self
        raise NeedsClient

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._connection.close()
        # The client warns too.
        if self._tls_context and self._is_secure and not isinstance(error, NeedsClient):
            self._tls_context.warn_of_expiry()

    def call[Response: Message](
        self, method: methods.Method[Any, Response], request: Message, *, write: bool, leader: bool
    ) -> Response:
        """Logs in if necessary, and sends the request once. Raises Retry if the client would try again, and ClientError
        if it would not."""
        now, timeout_s = time.monotonic(), self._settings.command_timeout_s
        # Without TLS or a login, a read gets all of the time, as in etcdctl, so that a large range can finish.
        gets_all = self._endpoint == self.endpoints[-1] or not (self._is_secure or self._settings.user)
        deadline = now + attempt_timeout_s(timeout_s, write=write, is_last=gets_all)
        try:
            if self._token is None:
                self._token = self._log_in(deadline)
            return self._send(method, request, deadline, write=write, leader=leader)
        except errors.ClientError as error:
            needs_token = isinstance(error, REFUSALS) and self._settings.login()[0]
            if (needs_token or errors.repeatable(error, write=write)) and time.monotonic() < now + timeout_s:
                raise Retry(self._endpoint, error, now + timeout_s) from None
            raise

    def _log_in(self, deadline: float) -> str:
        """Returns the token for requests, or "" if none is needed."""
        name, password = self._settings.login()
        if not name:
            return self._settings.auth_jwt_token
        request = pb.AuthenticateRequest(name=name, password=password)
        try:
            return self._send(methods.AUTHENTICATE, request, deadline, write=False, leader=True).token
        except errors.AuthNotEnabled:
            return placeholder_token(self._tls)

    def _send[Response: Message](
        self,
        method: methods.Method[Any, Response],
        request: Message,
        deadline: float,
        *,
        write: bool,
        leader: bool,
    ) -> Response:
        metadata = (LEADER_METADATA if leader else ()) + ((("token", self._token),) if self._token else ())
        ending, payload = self._connection.unary(
            method.path, metadata, request.SerializeToString(), deadline, self._settings.keepalive
        )
        if ending.status:
            raise advise(errors.from_ending(ending, write=write), method.path, request)
        return method.decode(payload, write=write)
