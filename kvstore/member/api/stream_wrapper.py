"""Wrappers around a service's stream handler that close the stream when it must not continue: when the user lacks
permission (GuardedStream), or when there is no leader (require_leader.py)."""

import weakref
from collections.abc import Callable

from kvstore import errors
from kvstore.errors import status_of
from kvstore.member.replication.reads import ReadDone
from kvstore.member.replication.waiting_memory import WaitingMemory
from kvstore.member.state.auth.store import Identity
from kvstore.rpc import StreamCall, StreamHandler, StreamOpener, UnaryCall

MESSAGE_OVERHEAD_BYTES = 64
"""The bytes that Python needs for a buffered message in addition to its size. A larger charge would fail a
reconnecting client that sends thousands of watches or renewals without waiting for a response."""
NEEDS_NO_LEADER = frozenset(
    (
        "/etcdserverpb.Auth/Authenticate",
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Maintenance/Alarm",
        "/etcdserverpb.Maintenance/Defragment",
        "/etcdserverpb.Maintenance/Hash",
        "/etcdserverpb.Maintenance/HashKV",
        "/etcdserverpb.Maintenance/Snapshot",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        "/kvstore.v1.Certificates/Status",
        "/kvstore.v1.Overview/Clients",
        "/kvstore.v1.Overview/Routed",
        "/kvstore.v1.Overview/Watch",
        "/kvstore.v1.Readiness/Announce",
    )
)
"""The RPCs that ignore a client's requirement for a leader. Alarm is included because listing alarms needs no leader.
Changes to alarms are replicated and wait for a leader like any write."""


class StreamWrapper:
    """Forwards all stream events to the service's handler, which subclasses may create later."""

    def __init__(self, call: StreamCall, handler: StreamHandler | None = None) -> None:
        self._call = call
        self._handler = handler
        self._half_closed = False
        self._ended = False  # nothing more is forwarded in either direction

    def message(self, data: bytes) -> None:
        if self._handler is not None and not self._ended:
            self._handler.message(data)

    def half_closed(self) -> None:
        self._half_closed = True
        if self._handler is not None and not self._ended:
            self._handler.half_closed()

    def cancelled(self) -> None:
        if not self._ended:
            self._ended = True
            if self._handler is not None:
                self._handler.cancelled()

    def drained(self) -> None:
        if self._handler is not None and not self._ended:
            self._handler.drained()

    def fail(self, problem: errors.StoreError) -> None:
        self.finish(*status_of(problem))

    def finish(self, status: int, text: str) -> None:
        """Closes the stream from the server side."""
        if not self._ended:
            self.cancelled()
            self._call.finish(status, text)


class OpenStreams[S](weakref.WeakKeyDictionary[S, None]):
    """The open streams of one kind, in the order in which they were opened. Closed streams drop out automatically."""


def requires_leader(call: UnaryCall | StreamCall) -> bool:
    """Returns whether the client prefers an error to a response from a member without a leader."""
    return call.metadata.get("hasleader") == "true"


class GuardedStream(StreamWrapper):
    """A stream with one request, which the guard authorizes before the service sees it. The stream is closed when the
    user loses the permission.

    `check` is called with its own previous result (None at first) and the request. It returns the stream's identity,
    or raises a StoreError if the permission is denied."""

    def __init__(
        self,
        check: Callable[[Identity | None, bytes], Identity | None],
        call: StreamCall,
        opener: StreamOpener,
    ) -> None:
        super().__init__(call)
        self._check = check
        self._opener = opener
        self._request = b""
        self._identity: Identity | None = None

    def message(self, data: bytes) -> None:
        if self._ended:
            return
        self._request = data
        if not self._check_permission():
            return
        if self._handler is None:
            self._handler = self._opener(self._call)
        self._handler.message(data)

    def _check_permission(self) -> bool:
        """Checks the permission. If it is denied, fails the stream and returns False. The user is identified once and
        stays the same while the stream is open."""
        try:
            self._identity = self._check(self._identity, self._request)
        except errors.StoreError as error:
            self.fail(error)
            return False
        return True

    def check_again(self) -> None:
        """Repeats the check after permissions have changed, because the stream may be long-lived."""
        if self._handler is not None and not self._ended:
            self._check_permission()


class PendingStream(StreamWrapper):
    """Buffers the messages of a stream until wait() reports that this member has caught up. A stream waits for
    the log entry that granted its token, for an election, or for a starting member to have the cluster's data.
    It fails with `overflow_error` if `memory` has no room for a message."""

    def __init__(
        self,
        wait: Callable[[ReadDone], None],
        call: StreamCall,
        opener: StreamOpener,
        memory: WaitingMemory,
        overflow_error: errors.StoreError,
    ) -> None:
        super().__init__(call)
        self._opener = opener
        self._memory = memory
        self._overflow_error = overflow_error
        self._buffered: list[bytes] = []
        wait(self._caught_up)

    def _caught_up(self, problem: errors.StoreError | None) -> None:
        buffered = self._take_buffered()
        if self._ended:
            return
        if problem is not None:
            self.fail(problem)
            return
        handler = self._handler = self._opener(self._call)
        for data in buffered:
            handler.message(data)
            if self._call.cancelled:  # the message has ended the call
                return
        if self._half_closed:
            handler.half_closed()

    def message(self, data: bytes) -> None:
        if self._handler is not None or self._ended:
            super().message(data)
        elif self._memory.reserve(len(data) + MESSAGE_OVERHEAD_BYTES):
            self._buffered.append(data)
        else:
            self.fail(self._overflow_error)

    def cancelled(self) -> None:
        self._take_buffered()
        super().cancelled()

    def _take_buffered(self) -> list[bytes]:
        """Removes and returns the buffered messages, and releases their memory."""
        buffered, self._buffered = self._buffered, []
        self._memory.release(sum(map(len, buffered)) + len(buffered) * MESSAGE_OVERHEAD_BYTES)
        return buffered
