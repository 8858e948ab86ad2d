"""The gRPC proxy's connections to the cluster, with one client (kvstore.client) per authentication token."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from google.protobuf.message import Message

from kvstore import log
from kvstore.client import Client, ClientError
from kvstore.client.rpc.methods import Method
from kvstore.client.transport.stream import Stream
from kvstore.relay.failover import Failover
from kvstore.relay.token_refresh import REFRESH_INTERVAL_S, TokenRefresh
from kvstore.rpc import Status

REQUIRE_LEADER: Final = "hasleader"  # etcd's metadata key for requests that require a leader
_NOT_FORWARDED: Final = frozenset(("content-type", "te", "user-agent", "host", "connection", REQUIRE_LEADER))
IDLE_S: Final = 60.0
"""Seconds for which the proxy keeps an unused upstream stream open, in case its client is only reconnecting."""

Metadata = tuple[tuple[str, str], ...]


def forwarded_metadata(metadata: Mapping[str, str]) -> Metadata:
    """Returns the request metadata to forward to the cluster. It omits fields that are specific to the client's
    connection, and REQUIRE_LEADER, which kvstore.client adds itself."""
    return tuple(
        (name, value)
        for name, value in metadata.items()
        if name not in _NOT_FORWARDED and not name.startswith(("grpc-", ":"))
    )


def requires_leader(metadata: Mapping[str, str]) -> bool:
    return metadata.get(REQUIRE_LEADER) == "true"


def token_of(metadata: Mapping[str, str]) -> str:
    return metadata.get("token") or metadata.get("authorization", "")


def as_client_error(problem: Exception) -> ClientError:
    """Returns the error to send to clients. An unexpected exception is logged and reported as an internal error, so
    that no client waits for a task that has failed."""
    if isinstance(problem, ClientError):
        return problem
    log.unexpected(problem)
    return ClientError("kvstore: internal error; the proxy's log has more", code=Status.INTERNAL)


async def open_stream[Request: Message, Response: Message](
    client: Client,
    method: Method[Request, Response],
    metadata: Metadata = (),
    require_leader: bool | None = None,
) -> Stream[Request, Response]:
    """Opens a bidirectional stream to the first member that accepts it. Raises ClientError."""
    caller = client.caller
    untried = caller.order()
    while True:
        endpoint = await caller.take(untried)
        try:
            await caller.connect(endpoint, caller.settings.dial_timeout_s)
            return caller.open_stream(endpoint, method, metadata, require_leader=require_leader)
        except ClientError as error:
            caller.note(endpoint, error)  # records the failure, so that later attempts prefer other members
            if not untried:
                raise


async def repeat(interval_s: float, work: Callable[[float], Awaitable[None]]) -> None:
    """Calls `work` with the event-loop time every `interval_s` seconds, and continues after exceptions."""
    clock = asyncio.get_running_loop().time
    while True:
        await asyncio.sleep(interval_s)
        try:
            await work(clock())
        except Exception as error:
            as_client_error(error)  # logs the exception unless it is a ClientError


class Upstream:
    """The proxy's connections to the cluster, each of which is a kvstore.client.Client.

    Watches and lease renewals are shared only among applications that send the same token, so that the cluster checks
    each user's permissions. Other RPCs use the connection `default`, with the application's token in the metadata. The
    proxy's own requests use the connection `proxy_client`.
    """

    def __init__(self, make_client: Callable[[str | None], Client]) -> None:
        """`make_client(token)` creates a connection for one of three cases:

        - A token: the connection forwards requests with that token.
        - "": the connection forwards requests without adding a token.
        - None: the connection sends the proxy's own requests. Only in this case do members take the user name from the
          proxy's certificate.
        """
        self._make_client = make_client
        self.proxy_client = make_client(None)  # sends the proxy's own requests
        self.default = make_client("")  # forwards requests without adding a token
        self.failover = Failover(self.default)
        self.tokens = TokenRefresh(self.default)
        self._clients: dict[str, Client] = {}
        self._reference_counts: Counter[str] = Counter()  # acquire() calls without their release(), by token

    async def run(self) -> None:
        await repeat(REFRESH_INTERVAL_S, self.tokens.refresh)

    def acquire(self, token: str) -> Client:
        """Returns the client for this token. It stays open until each acquire() has been matched by a release()."""
        if not token:
            return self.default
        if token not in self._clients:
            self._clients[token] = self._make_client(token)
            # A token expires on each member that does not see it, so streams must go where the other RPCs go.
            self._clients[token].caller.choice = self.default.caller.choice
        self._reference_counts[token] += 1
        return self._clients[token]

    async def release(self, token: str) -> None:
        if not token:
            return
        self._reference_counts[token] -= 1
        if not self._reference_counts[token]:
            del self._reference_counts[token]
            await self._clients.pop(token).close()

    async def close(self) -> None:
        await self.failover.close()
        for client in (self.proxy_client, self.default, *self._clients.values()):
            await client.close()


class IdleTimer:
    """Detects, through periodic checks, that a resource has been unused for IDLE_S."""

    def __init__(self) -> None:
        self._unused_since: float | None = None

    def reset(self) -> None:
        self._unused_since = None

    def has_expired(self, now: float, *, is_used: bool) -> bool:
        """Records whether the resource is in use at event-loop time `now`, and returns whether the resource has been
        unused for longer than IDLE_S.
        """
        if is_used:
            self._unused_since = None
        elif self._unused_since is None:
            self._unused_since = now
        return self._unused_since is not None and now - self._unused_since > IDLE_S
