"""Encodes and decodes the frames of one HTTP/2 connection. This is the only module that imports ngh2.

libnghttp2 resets the stream of a malformed request (see malformed.py), and ends a connection that floods it with
resets, CONTINUATION frames or frames that need an acknowledgment.
"""

from typing import Final

import ngh2

from kvstore.services.proxy.http2.malformed import (
    DEFAULT_TABLE_BYTES,
    PendingHeads,
    readable_fields,
    with_bad_request,
)

MAX_STREAMS: Final = 128  # concurrent streams per connection, as in nginx
STREAM_WINDOW_BYTES: Final = 65_535
"""How much of a request's body may arrive before the proxy reads it. This is the protocol's default. A smaller window
becomes negative for a client that sends before it has read the settings, and httpx then fails."""
CONNECTION_WINDOW_BYTES: Final = 2**31 - 1
"""The largest possible window, so that a stalled upload never blocks another. The streams' windows limit memory."""
MAX_FIELDS: Final = 1024  # per request, with each cookie as a separate field; more end the connection
RESET_BURST: Final = 1000  # streams that a client may reset before RESETS_PER_S applies
RESETS_PER_S: Final = 100
_FRAME_BYTES: Final = 16 * 1024
_MAX_RESPONSE_HEAD_BYTES: Final = 512 * 1024  # above the limit in messages.py
_LOWEST_URGENCY: Final = 7

# Error codes (RFC 9113 7)
NO_ERROR: Final = 0x0
INTERNAL_ERROR: Final = 0x2
REFUSED_STREAM: Final = 0x7
HTTP_1_1_REQUIRED: Final = 0xD

Field = tuple[bytes, bytes]


class Receiver:
    """The callbacks of a Codec."""

    def on_request(self, stream_id: int, fields: tuple[Field, ...], is_last: bool) -> None:
        raise NotImplementedError

    def on_malformed_request(self, fields: tuple[Field, ...]) -> None:
        """Reports a request to which the codec has responded with 400. Any of its fields may be missing."""
        raise NotImplementedError

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        raise NotImplementedError

    def on_stream_closed(self, stream_id: int) -> None:
        raise NotImplementedError


class Codec:
    """The server's side of a connection, without I/O. No input makes a method raise an exception, and the methods do
    nothing once `is_open` is false. A stream's ID is valid until on_stream_closed()."""

    def __init__(self, max_head_bytes: int) -> None:
        """`max_head_bytes` is the caller's limit for a request's headers. Twice that size ends the connection."""
        self.is_open = True
        self.has_failed = False  # whether the connection has ended with an error
        self.unanswered_pings = 0
        self.largest_window_bytes = STREAM_WINDOW_BYTES  # that the client has granted to the connection
        self._heads = PendingHeads()
        self._library = ngh2.Connection(
            ngh2.Role.SERVER,
            ngh2.Configuration(
                auto_window_update=False,
                max_send_header_block_length=_MAX_RESPONSE_HEAD_BYTES,
                stream_reset_rate_limit=(RESET_BURST, RESETS_PER_S),
                max_continuations=2 * max_head_bytes // _FRAME_BYTES,
                max_inbound_header_list_size=2 * max_head_bytes,
                max_inbound_header_count=MAX_FIELDS,
            ),
        )
        self._library.initiate_connection(
            {
                ngh2.Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
                ngh2.Setting.MAX_HEADER_LIST_SIZE: 2 * max_head_bytes,
                ngh2.Setting.NO_RFC7540_PRIORITIES: 1,
            }
        )
        self._library.set_local_window_size(CONNECTION_WINDOW_BYTES)

    def decode(self, data: bytes | bytearray, receiver: Receiver) -> None:
        """Processes input. Each byte may expand into a header of 4 KiB, so `data` must be short."""
        if self.is_open:
            self._heads.scan(data)
            try:
                self._library.receive_data(data)
            except ngh2.NGH2Error, ValueError:
                self.is_open, self.has_failed = False, True
                self._library.events()  # frees the headers that were decoded before the error
            else:
                self._dispatch(receiver, b"")

    def may_hold_head(self) -> bool:
        """Returns whether the library may hold decoded headers that it has not reported."""
        return self.has_failed or self._heads.is_in_block()

    def encode(self, max_bytes: int, receiver: Receiver) -> bytes:
        """Returns the next output that flow control allows."""
        if not self.is_open:
            return b""
        try:
            data: bytes = self._library.data_to_send(max_bytes)
        except ngh2.NGH2Error, ValueError:
            self.is_open, self.has_failed = False, True
            return b""
        is_drained = len(data) < max_bytes
        data = self._dispatch(receiver, data)
        if is_drained and self._heads.frames:
            self._heads.forget_ignored()
        return data

    def _dispatch(self, receiver: Receiver, output: bytes) -> bytes:
        """Reports the library's events, and returns its `output` with the responses to malformed requests."""
        events = self._library.events()
        # The library rejects all calls after this event, including those from the callbacks for earlier events.
        if events and isinstance(last := events[-1], ngh2.ConnectionClosed):
            self.is_open, self.has_failed = False, last.error_code != NO_ERROR
        for event in events:
            if isinstance(event, ngh2.StreamClosed):
                if event.stream_id in self._heads.frames:
                    output = self._answer_malformed(event.stream_id, output, receiver)
                receiver.on_stream_closed(event.stream_id)
            elif isinstance(event, ngh2.RequestReceived):
                self._heads.frames.pop(event.stream_id, None)
                receiver.on_request(event.stream_id, event.headers, event.end_stream)
            elif isinstance(event, ngh2.DataReceived):
                receiver.on_data(event.stream_id, event.data, event.end_stream)
            elif isinstance(event, ngh2.TrailersReceived):
                receiver.on_data(event.stream_id, b"", True)
            elif isinstance(event, ngh2.PingAcknowledged) and self.unanswered_pings:
                self.unanswered_pings -= 1
            elif isinstance(event, ngh2.WindowUpdated) and not event.stream_id:
                self.largest_window_bytes = max(self.largest_window_bytes, self.window_bytes(0))
        return output

    def _answer_malformed(self, stream_id: int, output: bytes, receiver: Receiver) -> bytes:
        frame = self._heads.frames.pop(stream_id)
        receiver.on_malformed_request(readable_fields(frame))
        table_bytes = self._library.remote_settings.get(ngh2.Setting.HEADER_TABLE_SIZE, DEFAULT_TABLE_BYTES)
        return with_bad_request(output, stream_id, frame, table_bytes)

    def send_continue(self, stream_id: int) -> None:
        if self.is_open:
            self._library.send_informational_response(stream_id, [(b":status", b"100")])

    def send_head(self, stream_id: int, fields: list[Field], is_last: bool) -> None:
        """Queues a response's headers, which the caller must have validated."""
        if self.is_open:
            self._library.send_response(stream_id, fields, end_stream=is_last)

    def send_data(self, stream_id: int, data: bytes | bytearray, is_last: bool) -> None:
        if self.is_open:
            self._library.send_data(stream_id, data, end_stream=is_last)

    def interleave(self, stream_id: int) -> None:
        """Makes a long response take turns with others. By default, it would delay all later responses."""
        if self.is_open:
            priority = ngh2.Priority(_LOWEST_URGENCY, True)
            self._library.set_stream_priority(stream_id, priority, ignore_client_signal=True)

    def queued_bytes(self, stream_id: int) -> int:
        """Returns how much of a response's body has not been encoded yet."""
        return self._library.queued_body_size(stream_id)

    def window_bytes(self, stream_id: int) -> int:
        """Returns how much more data the client accepts on a stream, or on the connection if `stream_id` is 0."""
        if not self.is_open:
            return 0
        return (
            self._library.stream_remote_window_size(stream_id)
            if stream_id
            else self._library.remote_window_size
        )

    def consume(self, stream_id: int, size_bytes: int) -> None:
        """Lets the client send more. Every byte from on_data() must be consumed, even if its stream is closed."""
        if self.is_open and size_bytes:
            self._library.acknowledge_received_data(size_bytes, stream_id)

    def set_window(self, stream_id: int, size_bytes: int) -> None:
        """Enlarges the window of a request's body."""
        if self.is_open:
            self._library.set_local_window_size(size_bytes, stream_id=stream_id)

    def reset(self, stream_id: int, error_code: int) -> None:
        if self.is_open:
            self._library.reset_stream(stream_id, error_code)

    def ping(self) -> None:
        """Counts as unanswered even if the connection has ended, in which case the client's reply is to close it."""
        self.unanswered_pings += 1
        if self.is_open:
            self._library.ping()

    def announce_shutdown(self) -> None:
        """Asks the client to open no more streams. Streams that are already on their way are still accepted."""
        if self.is_open:
            self._library.send_shutdown_notice()

    def shut_down(self) -> None:
        """Tells the client which streams were accepted. The connection ends when those are closed."""
        if self.is_open:
            self._library.send_goaway()
