"""Closes the streams of clients that require a leader while this member has none, and those of routers while this
member is behind."""

import math
from functools import partial

from kvstore import errors
from kvstore.member.api.context import Context
from kvstore.member.api.stream_wrapper import (
    NEEDS_NO_LEADER,
    OpenStreams,
    PendingStream,
    StreamWrapper,
    requires_leader,
)
from kvstore.member.replication.lag import LagMonitor
from kvstore.rpc import (
    LEAVES_LAGGING_MEMBER,
    Methods,
    StreamCall,
    StreamHandler,
    StreamMethod,
    StreamOpener,
    UnaryMethod,
)

ELECTION_TIMEOUTS_MAX = 3


class RequireLeaderInterceptor:
    """Ends streams whose client requires a leader (metadata `hasleader: true`) when there is none.

    A new stream waits for an ordinary election (election_wait.py), and otherwise fails immediately. As in etcd, an open
    stream fails after three election timeouts without a leader, so that no client waits on a partitioned member. The
    guard performs this check for unary RPCs.

    RPCs that this member serves locally are exempt, because operators use them to diagnose a missing leader. Announce
    is exempt too, because an announced service instance should survive a period without a leader. Closing its stream
    would start the grace period, after which the instance is removed.

    A stream with the metadata LEAVES_LAGGING_MEMBER is also ended while this member is behind, so that its client tries
    another member. A new stream is accepted and lasts for a few seconds, because the client may know no other."""

    def __init__(self, context: Context, lag: LagMonitor) -> None:
        self._context = context
        self._lag = lag
        self._leaving_streams = OpenStreams[StreamWrapper]()
        self._dismissed_at = -math.inf
        self._timeout_s = ELECTION_TIMEOUTS_MAX * context.config.election_timeout_ms / 1000
        self._leaderless_since: float | None = None  # None: there is a leader
        self._open_streams = OpenStreams[StreamWrapper]()

    def wrap(self, methods: Methods) -> Methods:
        wrapped: dict[str, UnaryMethod | StreamMethod] = dict(methods)
        for path, method in methods.items():
            if isinstance(method, StreamMethod) and path not in NEEDS_NO_LEADER:
                wrapped[path] = StreamMethod(self._stream(method.opener))
        return wrapped

    def _stream(self, opener: StreamOpener) -> StreamOpener:
        def open_stream(call: StreamCall) -> StreamHandler:
            needs_leader, leaves = requires_leader(call), LEAVES_LAGGING_MEMBER in call.metadata
            if not needs_leader and not leaves:
                return opener(call)
            driver = self._context.driver
            if driver.leader_id or not needs_leader:
                stream = StreamWrapper(call, opener(call))
            else:
                wait = partial(driver.election_wait.wait, 0)
                stream = PendingStream(wait, call, opener, driver.waiting_memory, errors.NoLeader())
            if needs_leader:
                self._open_streams[stream] = None
            if leaves:
                self._leaving_streams[stream] = None
            return stream

        return open_stream

    def tick(self) -> None:
        self._check_leader()
        if self._lag.is_behind and self._context.now() >= self._dismissed_at + self._lag.limit_s:
            self._dismissed_at = self._context.now()
            streams, self._leaving_streams = list(self._leaving_streams), OpenStreams[StreamWrapper]()
            self._context.machine.scheduler.for_each(
                streams, lambda stream: stream.fail(errors.MemberBehind())
            )

    def _check_leader(self) -> None:
        if self._context.driver.leader_id:
            self._leaderless_since = None
            return
        now = self._context.now()
        if self._leaderless_since is None:
            self._leaderless_since = now
        if now - self._leaderless_since >= self._timeout_s:
            streams, self._open_streams = list(self._open_streams), OpenStreams[StreamWrapper]()
            self._context.machine.scheduler.for_each(streams, lambda stream: stream.fail(errors.NoLeader()))
