"""Writes the response of an Exchange to an HTTP/2 stream."""

from collections.abc import Callable

from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.exchange import BUFFER_BYTES, Exchange
from kvstore.services.proxy.headers import Peer, names_connection_login, response_fields
from kvstore.services.proxy.http2.codec import HTTP_1_1_REQUIRED, Field
from kvstore.services.proxy.http2.stream import Stream
from kvstore.services.proxy.messages import Request, Response


class StreamExchange(Exchange):
    """A request and its response on one stream."""

    def __init__(
        self, stream: Stream, request: Request, peer: Peer, timeout_s: float, may_idle: Callable[[], bool]
    ) -> None:
        super().__init__(request, peer, timeout_s, may_idle)
        self._output = stream
        self._consumer = stream

    def finish(self) -> None:
        """Ends the response, after the proxy has handled the request."""
        if self.buffered_response:  # one of the proxy's own responses, which are short
            head, _, body = self.buffered_response.partition(b"\r\n\r\n")
            fields = [_field(line) for line in head.split(b"\r\n")[1:] if not line.startswith(b"Connection:")]
            self._output.write_response([(b":status", b"%d" % self.status), *fields], body)
        else:
            self._output.write_eof()

    def _may_buffer(self, response_bytes: int) -> bool:
        return response_bytes <= BUFFER_BYTES and self._output.reserve_response(response_bytes)

    def _write_body(self, instance: Connection, data: bytes | bytearray) -> None:
        """Makes drain() wait until the kernel has all the data, which counts toward the stream's window until then."""
        if not instance.transport.is_closing():
            instance.transport.set_write_buffer_limits(0)
        instance.write(data)
        instance.flush()

    def _write_continue(self) -> None:
        self._output.write_continue()

    def _set_response(self, response: Response, body: bytearray) -> None:
        self._downgrade_login(response)
        self._output.write_response(self._fields(response), body)

    def _write_head(self, response: Response, framing: bytes) -> None:
        self._downgrade_login(response)
        self._output.write_head(self._fields(response), response.length or 0)

    def _downgrade_login(self, response: Response) -> None:
        """Makes the client repeat a login over HTTP/1.1 if it takes several requests on one connection, as in NTLM."""
        if (
            response.status == 401
            and names_connection_login(self.request.headers.get(b"authorization", b""))
            and names_connection_login(response.headers.get(b"www-authenticate", b""))
        ):
            self._output.reset(HTTP_1_1_REQUIRED)

    def _fields(self, response: Response) -> list[Field]:
        fields = response_fields(response)
        if self.cookie_header:
            fields.append(_field(self.cookie_header))
        return fields


def _field(line: bytes) -> Field:
    name, _, value = line.partition(b":")
    return name.lower(), value.strip()
