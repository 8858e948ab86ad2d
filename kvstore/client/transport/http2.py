"""The client side of one gRPC connection over HTTP/2. Pure: it consumes and produces bytes, without a socket or clock.

    open(), send(), cancel()                ─┐         ┌─► CallListener: message(), ended(), drained()
    receive(bytes), expire(now), lost(text) ─┴─► Http2 ┴─► output: bytes to write, in order

Invariants:
- Everything in `output` was within both of the server's flow-control windows and its stream limit when it was added.
- A listener's ended() is called exactly once, as its last callback. After cancel(), the listener is not called at all.
- Messages that the application has not consumed yet (`held`) keep the stream's flow-control window small, so that a
  slow reader slows the server down. An incomplete message is not counted, because the rest of that message could
  otherwise never arrive.
- Every header block is decoded, also for calls that have ended, as HPACK's state depends on all of them.
- receive() raises no exception other than ConnectionFault, whatever the server sends.
"""

from kvstore.client.rpc.calls import Call, CallListener
from kvstore.client.transport.replies import Delivery, Ending, HeadReader, code_name, reset_ending
from kvstore.rpc import Status
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import FRAME, FRAME_BYTES, U32, ConnectionFault, frame, unpadded
from kvstore.transport.wire.messages import PREFIX, PREFIX_BYTES, MessageFault, MessageReader

STREAM_WINDOW_BYTES = 4 << 20
CONNECTION_WINDOW_BYTES = 1 << 30
ACKNOWLEDGE_BYTES = 1 << 28  # received bytes after which the connection's window is replenished
HEADER_BLOCK_BYTES_MAX = 64 << 10  # protects against a CONTINUATION flood
ACKS_UNWRITTEN_MAX = 1000  # protects against a PING or SETTINGS flood from a server that does not read
STREAM_NUMBER_MAX = 0x7FFF_FFFF
_HEADER_TABLE_SIZE, _ENABLE_PUSH = 1, 2  # identifiers of settings
_PRIORITY_BYTES = 5  # the size of the optional priority fields of a HEADERS frame
_REASON_BYTES_MAX = 256  # limit for the text of a GOAWAY frame

GREETING = (
    h2.PREFACE
    + frame(
        h2.SETTINGS,
        0,
        0,
        h2.SETTING.pack(_HEADER_TABLE_SIZE, 0)
        + h2.SETTING.pack(_ENABLE_PUSH, 0)
        + h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES)
        + h2.SETTING.pack(h2.MAX_HEADER_LIST_SIZE, HEADER_BLOCK_BYTES_MAX),
    )
    + frame(h2.WINDOW_UPDATE, 0, 0, U32.pack(CONNECTION_WINDOW_BYTES - h2.DEFAULT_WINDOW))
)
_SETTINGS_ACK = frame(h2.SETTINGS, h2.ACK, 0)


class Http2:
    """The HTTP/2 state machine of one connection: its streams, flow control and frame parsing."""

    def __init__(self, max_message_bytes: int) -> None:
        self._max_message_bytes = max_message_bytes
        self._heads = HeadReader()
        self._buffer = b""
        self._calls: dict[int, Call] = {}
        self._waiting: dict[Call, None] = {}  # calls that exceed the server's stream limit, in order
        self._blocked: dict[Call, None] = {}  # calls whose data waits for flow control or the socket
        self._next_stream = 1
        # An incomplete header block. The next two attributes are its stream ID and flags.
        self._block: bytearray | None = None
        self._block_stream = 0
        self._block_flags = 0
        self._unacknowledged = 0
        self._window = h2.DEFAULT_WINDOW
        self._initial_window = h2.DEFAULT_WINDOW
        self._frame_bytes_max = h2.MAX_FRAME_BYTES
        self._streams_max = STREAM_NUMBER_MAX
        self._socket_full = False
        self._acks_unwritten = 0
        self.output: list[bytes] = [GREETING]
        self.is_ready = False  # the server has sent its settings
        self.is_draining = False  # the connection accepts no new calls
        self.goaway_text = ""  # the reason in the server's GOAWAY
        self.too_many_pings = False  # the reason was too_many_pings
        self.next_deadline: float | None = None

    @property
    def is_busy(self) -> bool:
        return bool(self._calls or self._waiting)

    # Calls

    def open(
        self,
        block: bytes,
        listener: CallListener,
        *,
        message: bytes | None = None,
        ends: bool = False,
        deadline: float | None = None,
        holds: bool = False,
    ) -> Call:
        """Starts a call with this header block.

        `message` is the first message, and `ends` says that it is also the last. `deadline` uses the same clock as
        expire(). If `holds` is true, each received message counts against the flow-control window until the caller
        passes it to taken()."""
        assert not self.is_draining, "cannot open a call on a draining connection"
        call = Call(block, listener, deadline, holds)
        if deadline is not None and (self.next_deadline is None or deadline < self.next_deadline):
            self.next_deadline = deadline
        if self._waiting or len(self._calls) >= self._streams_max:
            self._waiting[call] = None
        else:
            self._start(call)
        if message is not None:
            self.send(call, message, ends=ends)
        return call

    def send(self, call: Call, message: bytes, *, ends: bool = False) -> None:
        if call.has_ended:
            return
        size = len(message) + PREFIX_BYTES
        call.ends = ends
        can_send_now = call.number and not call.pending and not self._socket_full
        if can_send_now and size <= self._frame_bytes_max and size <= self._window and size <= call.window:
            self._window -= size
            call.window -= size
            call.end_sent = ends
            # FRAME splits the 24-bit length into two fields.
            head = FRAME.pack(size >> 8, size & 0xFF, h2.DATA, h2.END_STREAM if ends else 0, call.number)
            self.output.append(b"".join((head, PREFIX.pack(0, len(message)), message)))
            return
        call.pending.append(memoryview(PREFIX.pack(0, len(message)) + message))
        if call.number:
            self._pump(call)

    def half_close(self, call: Call) -> None:
        """Closes the sending side of the stream, with the last pending message or with an empty frame."""
        if call.has_ended or call.end_sent:
            return
        call.ends = True
        if call.pending:
            return
        if not call.number:
            call.pending.append(memoryview(b""))
            return
        call.end_sent = True
        self.output.append(frame(h2.DATA, h2.END_STREAM, call.number, b""))

    def taken(self, call: Call, message: bytes) -> None:
        """Records that the application has consumed one message of a call that was opened with `holds`."""
        call.held -= len(message) + PREFIX_BYTES
        if not call.has_ended:
            self._acknowledge(call)

    def cancel(self, call: Call) -> None:
        if not call.has_ended:
            if call.number:
                self.output.append(frame(h2.RST_STREAM, 0, call.number, U32.pack(h2.CANCEL)))
            self._forget(call)
            self._start_waiting()

    def expire(self, now: float) -> None:
        """Fails the calls whose deadline has passed, and computes the next deadline."""
        self.next_deadline = None
        for call in [*self._calls.values(), *self._waiting]:
            if call.deadline is None or call.has_ended:
                continue
            if call.deadline <= now:
                is_unsent = not call.number
                self.cancel(call)
                text = "the server allows no more streams" if is_unsent else "Deadline Exceeded"
                delivery = Delivery.UNSENT if is_unsent else Delivery.SENT
                call.listener.ended(Ending(Status.DEADLINE_EXCEEDED, text, delivery))
            elif self.next_deadline is None or call.deadline < self.next_deadline:
                self.next_deadline = call.deadline

    def _start(self, call: Call) -> None:
        call.number, self._next_stream = self._next_stream, self._next_stream + 2
        if self._next_stream > STREAM_NUMBER_MAX:
            self.is_draining = True
        call.window = self._initial_window
        self._calls[call.number] = call
        block, call.block = call.block, b""
        if len(block) <= self._frame_bytes_max:
            self.output.append(frame(h2.HEADERS, h2.END_HEADERS, call.number, block))
            return
        fragments = [
            block[offset : offset + self._frame_bytes_max]
            for offset in range(0, len(block), self._frame_bytes_max)
        ]
        for index, fragment in enumerate(fragments):
            flags = h2.END_HEADERS if index == len(fragments) - 1 else 0
            self.output.append(frame(h2.CONTINUATION if index else h2.HEADERS, flags, call.number, fragment))

    def _start_waiting(self) -> None:
        while self._waiting and len(self._calls) < self._streams_max and not self.is_draining:
            call = next(iter(self._waiting))
            del self._waiting[call]
            self._start(call)
            self._pump(call)
        if self.is_draining and self._waiting:
            self._fail_waiting(self.goaway_text or "the connection has no stream left")

    def _fail_waiting(self, text: str) -> None:
        for call in list(self._waiting):
            self._forget(call)
            call.listener.ended(Ending.unsent(text))

    def _forget(self, call: Call) -> None:
        call.has_ended = True
        self._calls.pop(call.number, None)
        self._waiting.pop(call, None)
        self._blocked.pop(call, None)
        call.pending.clear()
        call.reader = None

    def _end(self, call: Call, ending: Ending, code: int = h2.NO_ERROR) -> None:
        """Ends a call that the server has completed. If `code` is set, the call ends because the server violated the
        protocol."""
        if not call.end_sent or code:
            self.output.append(frame(h2.RST_STREAM, 0, call.number, U32.pack(code)))
        self._forget(call)
        self._start_waiting()
        call.listener.ended(ending)

    # Sending pending data

    def _pump(self, call: Call) -> None:
        """Sends as much of a call's pending data as flow control and the socket allow. If data remains, the call moves
        to the end of the blocked queue."""
        was_blocked = call in self._blocked
        if was_blocked:
            del self._blocked[call]
        while call.pending:
            chunk = call.pending[0]
            size = min(len(chunk), self._frame_bytes_max, self._window, call.window)
            if (size <= 0 and chunk) or self._socket_full:
                self._blocked[call] = None
                return
            if size == len(chunk):
                call.pending.popleft()
            else:
                call.pending[0] = chunk[size:]
            call.end_sent = call.ends and not call.pending
            self._window -= size
            call.window -= size
            flags = h2.END_STREAM if call.end_sent else 0
            self.output.append(frame(h2.DATA, flags, call.number, bytes(chunk[:size])))
        if was_blocked:
            call.listener.drained()

    def _pump_all(self) -> None:
        for call in list(self._blocked):
            if self._window <= 0 or self._socket_full:
                return
            if call in self._blocked:
                self._pump(call)

    def socket_full(self) -> None:
        self._socket_full = True

    def socket_ready(self) -> None:
        self._socket_full = False
        self._acks_unwritten = 0
        self._pump_all()

    # The connection

    def ping(self, payload: bytes) -> None:
        self.output.append(frame(h2.PING, 0, 0, payload))

    def request_acknowledgment(self) -> None:
        """Queues an empty SETTINGS frame, which the server must acknowledge."""
        self.output.append(frame(h2.SETTINGS, 0, 0))

    def lost(self, text: str) -> None:
        """Fails all calls, because the connection was lost."""
        self.is_draining = True
        self._fail_waiting(self.goaway_text or text)
        for call in list(self._calls.values()):
            if not call.has_ended:
                self._forget(call)
                call.listener.ended(Ending(Status.UNAVAILABLE, self.goaway_text or text))

    def fail(self, fault: ConnectionFault) -> None:
        """Queues a GOAWAY for a protocol violation and fails all calls. The caller writes the output and closes."""
        self.output.append(
            frame(
                h2.GOAWAY,
                0,
                0,
                U32.pack(0) + U32.pack(fault.code) + fault.reason.encode()[:_REASON_BYTES_MAX],
            )
        )
        self.lost(f"the server violated HTTP/2: {fault.reason}")

    def receive(self, data: bytes) -> None:
        """Processes received bytes. Raises ConnectionFault if the server violates the protocol or a limit, after which
        the caller must call fail() and close the connection."""
        if self._buffer:
            data = self._buffer + data
        offset, size = 0, len(data)
        while size - offset >= FRAME_BYTES:
            length_high, length_low, kind, flags, number = FRAME.unpack_from(data, offset)
            length = length_high << 8 | length_low
            if not self.is_ready and (kind != h2.SETTINGS or flags & h2.ACK or number):
                raise ConnectionFault(h2.PROTOCOL_ERROR, "its first bytes are not HTTP/2")
            if length > h2.MAX_FRAME_BYTES:
                raise ConnectionFault(h2.FRAME_SIZE_ERROR, f"a frame of {length} bytes")
            end = offset + FRAME_BYTES + length
            if end > size:
                break
            self._frame(kind, flags, number & STREAM_NUMBER_MAX, data[offset + FRAME_BYTES : end])
            offset = end
        self._buffer = data[offset:] if offset < size else b""

    def _frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if self._block is not None and (kind != h2.CONTINUATION or number != self._block_stream):
            raise ConnectionFault(h2.PROTOCOL_ERROR, "a header block was interrupted")
        if kind == h2.DATA:
            self._data(flags, number, payload)
        elif kind == h2.HEADERS:
            self._headers(flags, number, payload)
        elif kind == h2.CONTINUATION:
            self._continuation(flags, payload)
        elif kind == h2.WINDOW_UPDATE:
            self._window_update(number, payload)
        elif kind == h2.RST_STREAM:
            self._reset(number, payload)
        elif kind == h2.SETTINGS:
            self._settings(flags, number, payload)
        elif kind == h2.PING:
            _check_frame(payload, 8, number == 0)
            if not flags & h2.ACK:
                self._ack(frame(h2.PING, h2.ACK, 0, payload))
        elif kind == h2.GOAWAY:
            self._goaway(number, payload)
        elif kind == h2.PUSH_PROMISE:
            raise ConnectionFault(h2.PROTOCOL_ERROR, "PUSH_PROMISE although push is disabled")

    def _ack(self, data: bytes) -> None:
        if self._socket_full:
            self._acks_unwritten += 1
            if self._acks_unwritten > ACKS_UNWRITTEN_MAX:
                raise ConnectionFault(
                    h2.ENHANCE_YOUR_CALM, "too many unread PING or SETTINGS acknowledgments"
                )
        self.output.append(data)

    def _call(self, number: int) -> Call | None:
        """Returns the call of stream `number`, or None if the call has ended. Raises ConnectionFault if the stream was
        never opened."""
        call = self._calls.get(number)
        if call is None and (number >= self._next_stream or not number & 1):  # a client's streams are odd
            raise ConnectionFault(h2.PROTOCOL_ERROR, f"a frame for stream {number}, which was never opened")
        return call

    # Responses

    def _data(self, flags: int, number: int, payload: bytes) -> None:
        size = len(payload)
        self._unacknowledged += size
        if self._unacknowledged >= ACKNOWLEDGE_BYTES:
            self.output.append(frame(h2.WINDOW_UPDATE, 0, 0, U32.pack(self._unacknowledged)))
            self._unacknowledged = 0
        call = self._call(number)
        body = unpadded(payload, flags)
        if call is None:
            return
        call.unacknowledged += size
        if call.unacknowledged > STREAM_WINDOW_BYTES:
            raise ConnectionFault(h2.FLOW_CONTROL_ERROR, f"more than the window of stream {number} allows")
        if call.head is None:
            ending = Ending(Status.INTERNAL, "the server sent data before headers")
            self._end(call, ending, h2.PROTOCOL_ERROR)
            return
        if not self._messages(call, body):
            return
        if flags & h2.END_STREAM:
            self._end(call, Ending(Status.INTERNAL, "the server ended the stream without trailers"))
        else:
            self._acknowledge(call)

    def _messages(self, call: Call, body: bytes) -> bool:
        """Delivers the messages that `body` completes. Returns False if the call has ended."""
        size = len(body) - PREFIX_BYTES
        if call.reader is None:
            # Fast path: the frame contains exactly one complete message.
            if size >= 0 and PREFIX.unpack_from(body) == (0, size) and size <= self._max_message_bytes:
                self._deliver(call, body[PREFIX_BYTES:], size)
                return not call.has_ended
            assert call.head is not None, "a message before its head"
            call.reader = MessageReader(self._max_message_bytes, call.head.encoding)
        reader = call.reader
        input_bytes = reader.partial_bytes + len(body)
        try:
            messages = reader.feed(body)
        except MessageFault as fault:
            ending = Ending(fault.status, f"cannot decode the response: {fault.reason}")
            self._end(call, ending, h2.CANCEL)
            return False
        for message in messages:
            # Count the decompressed size, because that is what occupies memory.
            self._deliver(call, message, len(message))
            if call.has_ended:
                return False
        if input_bytes and not reader.partial_bytes:
            call.reader = None
        return True

    def _deliver(self, call: Call, message: bytes, size: int) -> None:
        if call.holds:
            call.held += size + PREFIX_BYTES
        call.listener.message(message)

    def _acknowledge(self, call: Call) -> None:
        """Sends a WINDOW_UPDATE for a call once the application has consumed half of the stream's window."""
        size = call.unacknowledged - max(call.held, 0)
        if size >= STREAM_WINDOW_BYTES // 2:
            call.unacknowledged -= size
            self.output.append(frame(h2.WINDOW_UPDATE, 0, call.number, U32.pack(size)))

    def _headers(self, flags: int, number: int, payload: bytes) -> None:
        block = unpadded(payload, flags)
        if flags & h2.PRIORITY_FLAG:
            if len(block) < _PRIORITY_BYTES:
                raise ConnectionFault(h2.FRAME_SIZE_ERROR, "HEADERS frame too short for its priority")
            block = block[_PRIORITY_BYTES:]
        if flags & h2.END_HEADERS:
            self._head(flags, number, block)
        else:
            self._block, self._block_stream, self._block_flags = bytearray(block), number, flags

    def _continuation(self, flags: int, payload: bytes) -> None:
        if self._block is None:
            raise ConnectionFault(h2.PROTOCOL_ERROR, "CONTINUATION without preceding HEADERS")
        self._block += payload
        if len(self._block) > HEADER_BLOCK_BYTES_MAX:
            raise ConnectionFault(h2.ENHANCE_YOUR_CALM, "header block too large")
        if flags & h2.END_HEADERS:
            block, self._block = bytes(self._block), None
            self._head(self._block_flags, self._block_stream, block)

    def _head(self, flags: int, number: int, block: bytes) -> None:
        """Handles a complete header block, which holds the headers or the trailers of a response."""
        head = self._heads.read(block)
        call = self._call(number)
        if call is None:
            return
        ends = flags & h2.END_STREAM
        if call.head is None:
            if head.http // 100 == 1 and not ends:  # an interim response
                return
            if head.http < 200:
                ending = Ending(Status.INTERNAL, "the server's headers have no HTTP status")
                self._end(call, ending, h2.PROTOCOL_ERROR)
            elif ends:
                self._end(call, head.ending)
            elif head.refusal is not None:
                self._end(call, head.refusal, h2.CANCEL)
            else:
                call.head = head
        elif not ends:
            ending = Ending(Status.INTERNAL, "the server sent headers twice")
            self._end(call, ending, h2.PROTOCOL_ERROR)
        elif call.reader is not None and call.reader.partial_bytes and head.ending.status is Status.OK:
            self._end(call, Ending(Status.INTERNAL, "the server ended the call within a message"))
        else:
            self._end(call, head.ending)

    def _reset(self, number: int, payload: bytes) -> None:
        _check_frame(payload, 4, number != 0)
        call = self._call(number)
        if call is not None:
            self._forget(call)
            self._start_waiting()
            call.listener.ended(reset_ending(U32.unpack(payload)[0], answered=call.head is not None))

    # Connection-level frames

    def _settings(self, flags: int, number: int, payload: bytes) -> None:
        if number or len(payload) % h2.SETTING.size or (flags & h2.ACK and payload):
            raise ConnectionFault(h2.FRAME_SIZE_ERROR, "malformed SETTINGS")
        if flags & h2.ACK:
            return
        window = self._initial_window
        for key, value in h2.SETTING.iter_unpack(payload):
            if key == h2.MAX_CONCURRENT_STREAMS:
                self._streams_max = value
            elif key == h2.INITIAL_WINDOW_SIZE:
                if value > h2.WINDOW_MAX:
                    raise ConnectionFault(h2.FLOW_CONTROL_ERROR, f"an initial window of {value}")
                window = value
            elif key == h2.MAX_FRAME_SIZE:
                if not h2.MAX_FRAME_BYTES <= value < 1 << 24:
                    raise ConnectionFault(h2.PROTOCOL_ERROR, f"invalid maximum frame size {value}")
                self._frame_bytes_max = value
        change, self._initial_window = window - self._initial_window, window
        if change:
            for call in self._calls.values():
                call.window += change
                if call.window > h2.WINDOW_MAX:
                    raise ConnectionFault(h2.FLOW_CONTROL_ERROR, "flow-control window overflow")
        self.is_ready = True
        self._ack(_SETTINGS_ACK)
        self._start_waiting()
        self._pump_all()

    def _window_update(self, number: int, payload: bytes) -> None:
        _check_frame(payload, 4, True)
        increment = U32.unpack(payload)[0] & h2.WINDOW_MAX
        call = self._call(number) if number else None
        if number:
            if call is None:
                return
            if not increment or call.window + increment > h2.WINDOW_MAX:
                ending = Ending(Status.INTERNAL, "the server's window for the stream is out of bounds")
                self._end(call, ending, h2.FLOW_CONTROL_ERROR if increment else h2.PROTOCOL_ERROR)
                return
            call.window += increment
            if call in self._blocked:
                self._pump(call)
            return
        if not increment or self._window + increment > h2.WINDOW_MAX:
            code = h2.FLOW_CONTROL_ERROR if increment else h2.PROTOCOL_ERROR
            raise ConnectionFault(code, "its window for the connection is out of bounds")
        self._window += increment
        self._pump_all()

    def _goaway(self, number: int, payload: bytes) -> None:
        """Handles a GOAWAY frame: 4 bytes for the last processed stream, 4 for the error code, and then text."""
        if number or len(payload) < 8:
            raise ConnectionFault(h2.PROTOCOL_ERROR, "malformed GOAWAY")
        last_stream = U32.unpack_from(payload)[0] & STREAM_NUMBER_MAX
        code = U32.unpack_from(payload, 4)[0]
        debug_text = payload[8 : 8 + _REASON_BYTES_MAX].decode("utf-8", "replace")
        self.is_draining = True
        self.too_many_pings = code == h2.ENHANCE_YOUR_CALM and debug_text == "too_many_pings"
        self.goaway_text = f"the server ended the connection: {debug_text or code_name(code)}"
        self._fail_waiting(self.goaway_text)
        for call in [call for call in self._calls.values() if call.number > last_stream]:
            if not call.has_ended:
                self._forget(call)
                delivery = Delivery.REFUSED if call.head is None else Delivery.SENT
                call.listener.ended(Ending(Status.UNAVAILABLE, self.goaway_text, delivery))


def _check_frame(payload: bytes, size: int, has_valid_stream: bool) -> None:
    if len(payload) != size:
        raise ConnectionFault(h2.FRAME_SIZE_ERROR, f"a frame of {len(payload)} bytes, expected {size}")
    if not has_valid_stream:
        raise ConnectionFault(h2.PROTOCOL_ERROR, "a frame for the wrong stream")
