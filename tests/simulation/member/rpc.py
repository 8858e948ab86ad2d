"""Simulated unary calls and streams between clients and members. They implement the interfaces of kvstore/rpc.py."""

from collections import deque
from functools import partial
from typing import NamedTuple

from kvstore import errors
from kvstore.shared.author import author
from kvstore.shared.meters import Usages
from tests.support.fakes import FakeCall

UNKNOWN = "unknown"
CLIENT_DELAY_S = 0.002  # the network delay between a client and a member
DISCONNECT_NOTICE_S = 0.05  # the time until a client notices that a member has exited


class Reply(NamedTuple):
    """The result of a unary call. `error` is "" on success, "unknown" if the call may have taken effect, and otherwise
    the name of a class in kvstore/errors.py."""

    message: bytes
    error: str = ""


_ERRORS = {
    (kind.status, kind.text): kind.__name__ if kind.definite else UNKNOWN
    for kind in reversed(vars(errors).values())  # if errors have the same status and text, the first one wins
    if isinstance(kind, type) and issubclass(kind, errors.StoreError)
}


def error_name(status, text):
    """Converts a gRPC status and its message to the `error` of a Reply."""
    if text.startswith("kvstore: quota on "):
        return errors.PrefixQuotaExceeded.__name__
    return _ERRORS.get((status, text), f"{status} {text}")


class SimulatedUnaryCall(FakeCall):
    """A unary call whose response goes to a simulated client."""

    def __init__(self, metadata, on_reply):
        super().__init__(metadata)
        self._on_reply = on_reply

    def finish(self, status=0, message=""):
        super().finish(status, message)
        if not self.cancelled:
            self._on_reply(Reply(b"", error_name(status, message)) if status else Reply(self.sent[0]))


class SimulatedStream:
    """A stream (kvstore.rpc.StreamCall) with its connection. Messages arrive in order, and the client may read
    slowly."""

    deadline = None
    common_name = ""

    def keep(self, size):
        """Does nothing, because a simulated member has no memory limit."""

    def __init__(self, simulator, process, listener, *, read_interval_s, buffer_scale, address):
        """`listener` has the methods on_message(data, order), where `order` says when the message was sent, and
        on_end(error). `read_interval_s` is the time that the client takes per message. `buffer_scale` multiplies
        buffered_bytes, so that a few unread messages fill the buffer. `address` is the client's source address."""
        self.metadata = {}
        self.usage = Usages().of(address)
        self.client = simulator.next_order()  # identifies the connection, and is the same in every replay
        self.cancelled = False
        self.handler = None
        self.on_ping = lambda respond: None  # A client that responds to pings replaces it.
        self.read_interval_s = read_interval_s
        self._simulator = simulator
        self._process = process
        self._listener = listener
        self._buffer_scale = buffer_scale
        self.unread = deque()
        self._unread_bytes = 0
        self._is_reading = False
        self._end = None  # the status that the client receives after the last message
        self._last_arrival = 0.0

    # For the service

    @property
    def buffered_bytes(self):
        return self._unread_bytes * self._buffer_scale

    def author(self, user=""):
        return author(self.usage.address, user, self.common_name, "/simulated/Stream")

    def ping(self, on_response):
        respond = partial(self._deliver, lambda handler: on_response())
        self._simulator.schedule(CLIENT_DELAY_S, lambda: self.cancelled or self.on_ping(respond))

    def send(self, message):
        if self.cancelled:
            return
        assert self._end is None, "a message after finish()"
        self.unread.append((message, self._simulator.next_order()))
        self._unread_bytes += len(message)
        self._schedule_read()

    def send_in_parts(self, *messages):
        for parts in messages:
            self.send(b"".join(parts))

    def send_all(self, messages):
        for message in messages:
            self.send(message)

    def finish(self, status=0, message=""):
        if not self.cancelled and self._end is None:
            self._end = error_name(status, message) if status else "finished"
            self._schedule_read()

    def _schedule_read(self):
        if not self._is_reading:
            self._is_reading = True
            self._simulator.schedule(self.read_interval_s + CLIENT_DELAY_S, self._read)

    def _read(self):
        """Delivers the next message to the client, or the final status if no message is left."""
        self._is_reading = False
        if self.cancelled:
            return
        if not self.unread:
            if self._end is not None:
                self.cancelled = True
                self._listener.on_end(self._end)
            return
        message, order = self.unread.popleft()
        self._unread_bytes -= len(message)
        self._listener.on_message(message, order)
        if self.unread or self._end is not None:
            self._schedule_read()
        if not self.unread and self.handler is not None:
            handler = self.handler
            self._process.schedule(0.0, lambda: None if self.cancelled else handler.drained())

    # For the client

    def send_to_server(self, message):
        self._deliver(lambda handler: handler.message(message))

    def close(self):
        if not self.cancelled:
            self.cancelled = True
            self._deliver(lambda handler: handler.cancelled())

    def connection_lost(self):
        """Called when the member has exited. The client notices after a short delay."""
        if not self.cancelled:
            self.cancelled = True
            self._simulator.schedule(DISCONNECT_NOTICE_S, lambda: self._listener.on_end("lost"))

    def _deliver(self, event):
        """Delivers an event to the service, in order. The event is dropped if the stream has finished."""
        handler = self.handler
        if handler is None:
            return
        at = max(self._last_arrival, self._simulator.now + CLIENT_DELAY_S)
        self._last_arrival = at
        delay = at - self._simulator.now
        self._process.schedule(delay, lambda: None if self._is_finished else event(handler))

    @property
    def _is_finished(self):
        """Whether the service has finished the stream, and the client has read everything."""
        return self._end is not None and not self.unread


class SimulatedServers:
    """The members to which clients send RPCs. Their IDs are 1 to `count`."""

    def __init__(self, simulator, members, count):
        self.count = count
        self._simulator = simulator
        self._members = members

    def unary(self, member_id, path, data, on_reply):
        """Sends a unary request. Returns the call, which the client cancels by setting `cancelled`."""
        simulator, member = self._simulator, self._members[member_id]

        def send_reply(reply):
            simulator.schedule(CLIENT_DELAY_S * simulator.random.random(), lambda: on_reply(reply))

        call = SimulatedUnaryCall(self._metadata(), send_reply)
        if member.process is None:
            simulator.schedule(CLIENT_DELAY_S, lambda: on_reply(Reply(b"", "refused")))
            return call

        def connection_lost():
            if not call.cancelled:
                call.cancelled = True
                simulator.schedule(DISCONNECT_NOTICE_S, lambda: on_reply(Reply(b"", UNKNOWN)))

        def arrive():
            if not call.cancelled:
                member.methods[path].handler(call, data)

        member.on_process_end.append(connection_lost)
        member.process.schedule(CLIENT_DELAY_S * simulator.random.random(), arrive)
        return call

    def stream(self, member_id, path, listener, *, read_interval_s=0.0, buffer_scale=1, address="client"):
        """Opens and returns a stream. Returns None if the member is down."""
        member = self._members[member_id]
        if member.process is None:
            return None
        stream = SimulatedStream(
            self._simulator,
            member.process,
            listener,
            read_interval_s=read_interval_s,
            buffer_scale=buffer_scale,
            address=address,
        )
        stream.metadata = self._metadata()
        stream.handler = member.methods[path].opener(stream)
        member.on_process_end.append(stream.connection_lost)
        return stream

    def _metadata(self):
        """Returns the metadata of a call. One call in ten requires a leader."""
        return {"hasleader": "true"} if self._simulator.random.random() < 0.1 else {}
