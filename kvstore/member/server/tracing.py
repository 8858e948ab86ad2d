"""Traces every put: writes a timestamp for each step to a file, which shows where the time of a put goes.

    KVSTORE_TRACE=FILE kvstore …        if FILE is a directory, the member NAME writes to FILE/NAME.trace

install() wraps methods of the member's components before the member serves clients. Without the variable this module is
not even imported. Tracing slows a member down by tens of percent, so the relative cost of each step is more meaningful
than the absolute times. Do not use it in production, because the file grows with every put.

Each line has one or more timestamps of CLOCK_MONOTONIC in ns, which all processes of a machine share. A log entry is
identified by its index, which is the same on every member, and a put by the index of its entry and its revision.

    member ID                                 this member's id, in hexadecimal
    put INDEX REVISION IN PROPOSED DONE OUT   read from the socket, proposed, applied here, reply written to the socket
    append FIRST LAST NS                      the leader has appended these entries
    send FIRST LAST NS                        the leader sends them to the first follower
    receive FIRST LAST NS                     a follower has received them
    sync FIRST LAST NS                        they are durable on this member
    reply LAST NS                             a follower acknowledges everything up to LAST
    ack ID LAST NS                            the leader has received the acknowledgement of member ID
    commit FIRST LAST NS                      this member knows that they are committed
    watch REVISION NS                         events of this revision written to a watcher's socket

Data for a socket is written at the end of the event-loop iteration.
"""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic_ns
from typing import Any, TextIO

from kvstore.member.api.services.watch import Watch
from kvstore.member.commands import Kind, decode_header
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.proposals import Done
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.wal.writer import WalWriter
from kvstore.transport.wire.connection import Connection
from kvstore.transport.wire.protocol import WireProtocol
from kvstore.transport.wire.sender import Sender
from raft import AppendEntries, AppendResponse, Entry, EntryID, EntryKind, Message, Ready


def path_of(trace_setting: str, name: str) -> str:
    """Returns the path of the trace file for the member `name`, given the value of KVSTORE_TRACE."""
    return os.path.join(trace_setting, f"{name}.trace") if os.path.isdir(trace_setting) else trace_setting


def _open(path: str) -> TextIO:
    """Opens the file, and overwrites it only if it is empty or an earlier trace."""
    if os.path.exists(path):
        with open(path, "rb") as file:
            if file.read(len(b"member ")) not in (b"", b"member "):
                raise FileExistsError(errno.EEXIST, "exists and is not a trace file")
    return open(path, "w", encoding="ascii")


class Put:
    """Wraps the callback of a put from one of this member's clients, and records the put's timestamps."""

    __slots__ = ("applied", "done", "index", "proposed", "received", "revision", "tracer")

    def __init__(self, tracer: Tracer, done: Done) -> None:
        self.tracer = tracer
        self.done = done
        self.received = tracer.received_at
        self.proposed = monotonic_ns()
        self.index = self.revision = self.applied = 0

    def __call__(self, outcome: Outcome) -> None:
        self.applied = monotonic_ns()
        self.revision = outcome[0] if isinstance(outcome, tuple) else 0
        self.tracer.answering = self
        self.done(outcome)
        self.tracer.answering = None


class Tracer:
    """Collects the lines of one member until flush() writes them."""

    def __init__(self, path: str, member_id: int) -> None:
        self._file = _open(path)
        self._lines: deque[str] = deque((f"member {member_id:x}",))  # two threads append
        self.received_at = 0  # when the data that is being handled was read
        self.answering: Put | None = None  # the put whose reply is being written
        self._last_sent_index = 0
        self._unflushed_replies: dict[
            int, list[Put]
        ] = {}  # replies on a connection's output, by id(connection)
        self._watched: dict[int, list[int]] = {}  # revisions on a connection's output, by id(connection)
        self._unsynced_readys: deque[tuple[int, int, int]] = deque()
        """The number, first index and last index of each Ready (a batch of Raft output) that is not durable yet."""

    def write(self, *words: object) -> None:
        self._lines.append(" ".join(map(str, words)))

    def flush(self, *_: object) -> None:
        lines = [self._lines.popleft() for _ in range(len(self._lines))]
        if lines:
            self._file.write("\n".join(lines) + "\n")
            self._file.flush()

    # The steps of a put, in order. Each method runs before or after a wrapped method, and gets that method's arguments.

    def before_receive(self, protocol: WireProtocol, connection: Connection, data: bytes) -> None:
        self.received_at = monotonic_ns()

    def enqueue(self, original: Callable[..., None]) -> Callable[..., None]:
        """Returns a replacement for Driver.enqueue that traces puts."""

        def enqueue(kind: int, payload: bytes, done: Done, *author: bytes) -> None:
            original(kind, payload, Put(self, done) if kind == Kind.PUT else done, *author)

        return enqueue

    def after_propose(self, last: EntryID, batches: Sequence[bytes]) -> None:
        self.write("append", last.index - len(batches) + 1, last.index, monotonic_ns())

    def before_send(self, messages: list[Message]) -> None:
        now = monotonic_ns()
        for message in messages:
            if isinstance(message, AppendEntries) and message.entries:
                first, last = message.entries[0].index, message.entries[-1].index
                if last > self._last_sent_index:
                    self.write("send", max(first, self._last_sent_index + 1), last, now)
                    self._last_sent_index = last
            elif isinstance(message, AppendResponse) and not message.reject:
                self.write("reply", message.index, now)

    def before_peer_messages(self, messages: Sequence[Message]) -> None:
        now = monotonic_ns()
        for message in messages:
            if isinstance(message, AppendEntries) and message.entries:
                self.write("receive", message.entries[0].index, message.entries[-1].index, now)
            elif isinstance(message, AppendResponse) and not message.reject:
                self.write("ack", f"{message.sender:x}", message.index, now)

    def before_submit(self, ready: Ready) -> None:
        if ready.entries:
            self._unsynced_readys.append((ready.number, ready.entries[0].index, ready.entries[-1].index))

    def after_submit(self, is_durable: bool, ready: Ready) -> None:
        if is_durable:
            self.synced(None, ready.number)

    def synced(self, _: object, number: object) -> None:
        """Records that all Readys up to `number` are durable. The log's thread also calls this, right after a sync."""
        now = monotonic_ns()
        while isinstance(number, int) and self._unsynced_readys and self._unsynced_readys[0][0] <= number:
            _, first, last = self._unsynced_readys.popleft()
            self.write("sync", first, last, now)

    def after_ready(self, ready: Ready) -> None:
        if ready.committed:
            self.write("commit", ready.committed[0].index, ready.committed[-1].index, monotonic_ns())

    def before_apply(self, driver: Driver, entry: Entry) -> None:
        if entry.kind == EntryKind.NORMAL and entry.data:
            header = decode_header(entry.data)
            if (header.origin, header.incarnation) == (driver.member_id, driver.incarnation):
                pending = driver.outbox._pending.get(header.sequence)
                for waiter in pending.waiters if pending is not None else ():
                    if isinstance(waiter, Put):
                        waiter.index = entry.index

    # The writes to client sockets

    def before_reply(self, sender: Sender, stream: Any, message: bytes) -> None:
        if self.answering is not None:
            self._unflushed_replies.setdefault(id(stream.connection), []).append(self.answering)

    def after_events(
        self, _: None, watch: Watch, watcher: Any, revision: int, encoded: bytes, count: int
    ) -> None:
        if not watcher.behind:  # otherwise the events are replayed from history
            connection = getattr(watch._call, "connection", None)
            revisions = range(revision - count + 1, revision + 1)
            self._watched.setdefault(id(connection), []).extend(revisions)

    def after_flush(self, _: None, protocol: WireProtocol) -> None:
        now, key = monotonic_ns(), id(protocol._connection)
        for put in self._unflushed_replies.pop(key, ()):
            self.write("put", put.index, put.revision, put.received, put.proposed, put.applied, now)
        for revision in self._watched.pop(key, ()):
            self.write("watch", revision, now)


def install(path: str, driver: Driver, log: WalWriter) -> Tracer:
    """Starts tracing. Call this before the first connection, because it patches classes in kvstore/transport/wire."""
    tracer = Tracer(path, driver.member_id)
    driver.enqueue = tracer.enqueue(driver.enqueue)  # type: ignore[method-assign]
    _wrap(WireProtocol, "_receive", before=tracer.before_receive)
    _wrap(WireProtocol, "_flush", after=tracer.after_flush)
    _wrap(Sender, "reply", before=tracer.before_reply)
    _wrap(Watch, "events", after=tracer.after_events)
    _wrap(driver, "received", before=tracer.before_peer_messages)
    _wrap(driver, "_apply_one", before=partial(tracer.before_apply, driver))
    _wrap(driver, "tick", after=tracer.flush)
    _wrap(driver, "stop", after=tracer.flush)
    _wrap(driver.node, "propose", after=tracer.after_propose)
    _wrap(driver.node, "ready", after=tracer.after_ready)
    # The timestamp is taken first, because a peer may already have read the messages when send() returns.
    _wrap(driver._transport, "send", before=tracer.before_send)
    _wrap(log, "submit", before=tracer.before_submit, after=tracer.after_submit)
    _wrap(log, "_post", before=tracer.synced)
    return tracer


def _wrap(
    owner: object,
    name: str,
    *,
    before: Callable[..., None] | None = None,
    after: Callable[..., None] | None = None,
) -> None:
    """Wraps the method `name` of `owner`. `before` gets the arguments, and `after` the result and the arguments."""
    original = getattr(owner, name)

    def call(*arguments: Any) -> Any:
        if before is not None:
            before(*arguments)
        result = original(*arguments)
        if after is not None:
            after(result, *arguments)
        return result

    setattr(owner, name, call)
