"""The members as simulated clients see them: unary calls and streams, which services see as in kvstore/rpc.py."""

from collections import deque
from typing import NamedTuple

from kvstore import errors
from tests.support.fakes import FakeCall

UNKNOWN = "unknown"
CLIENT_DELAY_S = 0.002  # between a client and a member
DISCONNECT_NOTICE_S = 0.05  # until a client notices that the member has ended


class Reply(NamedTuple):
    """error: the name of a class in kvstore/errors.py, "unknown" if the call may have taken effect, "" for
    success."""

    message: bytes
    error: str = ""


_ERRORS = {
    (kind.status, kind.text): kind.__name__ if kind.definite else UNKNOWN
    for kind in reversed(vars(errors).values())  # the first of those that are told alike
    if isinstance(kind, type) and issubclass(kind, errors.StoreError)
}


def error_name(status, text):
    """Returns the error for Reply that a client concludes from a gRPC status and its message."""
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

    def __init__(self, simulator, process, listener, *, read_interval_s, buffer_scale):
        """listener: has on_message(data, order), whose order tells when it was sent, and on_end(error).
        read_interval_s: how long the client takes for each message. buffer_scale: multiplies buffered_bytes, so that a
        few unread messages fill the buffer."""
        self.metadata = {}
        self.cancelled = False
        self.handler = None
        self.read_interval_s = read_interval_s
        self._simulator = simulator
        self._process = process
        self._listener = listener
        self._buffer_scale = buffer_scale
        self.unread = deque()
        self._unread_bytes = 0
        self._is_reading = False
        self._end = None  # what the client will be told after the last message
        self._last_arrival = 0.0

    # For the service

    @property
    def buffered_bytes(self):
        return self._unread_bytes * self._buffer_scale

    def send(self, message):
        if self.cancelled:
            return
        assert self._end is None, "a message after finish()"
        self.unread.append((message, self._simulator.next_order()))
        self._unread_bytes += len(message)
        self._schedule_read()

    def send_in_parts(self, parts):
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
        """The client reads one message, or the end."""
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
        """The member has ended. The client notices a little later."""
        if not self.cancelled:
            self.cancelled = True
            self._simulator.schedule(DISCONNECT_NOTICE_S, lambda: self._listener.on_end("lost"))

    def _deliver(self, event):
        """Tells the service of an event, after all earlier ones and not after the end of the stream."""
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
    """Numbers 1 to count. unary() and stream() are for clients."""

    def __init__(self, simulator, members, count):
        self.count = count
        self._simulator = simulator
        self._members = members

    def unary(self, member_id, path, data, on_reply):
        """Returns the call, whose client may set `cancelled`."""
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

    def stream(self, member_id, path, listener, *, read_interval_s=0.0, buffer_scale=1):
        """None if the member is down."""
        member = self._members[member_id]
        if member.process is None:
            return None
        stream = SimulatedStream(
            self._simulator,
            member.process,
            listener,
            read_interval_s=read_interval_s,
            buffer_scale=buffer_scale,
        )
        stream.metadata = self._metadata()
        stream.handler = member.methods[path].opener(stream)
        member.on_process_end.append(stream.connection_lost)
        return stream

    def _metadata(self):
        """One call in ten requires a leader."""
        return {"hasleader": "true"} if self._simulator.random.random() < 0.1 else {}
