"""Reads an HTTP/2 request so that it has exactly one meaning in HTTP/1.1.

The codec has already rejected forbidden characters, connection-specific headers, repeated or missing pseudo-headers and
an invalid Content-Length. It also resets a stream whose body differs from its Content-Length. The end of a body is
withheld until the stream has ended, so no instance receives such a request completely.
"""

from typing import Final

from kvstore.services.proxy.http2.codec import Field
from kvstore.services.proxy.http2.stream import Stream
from kvstore.services.proxy.messages import (
    MAX_HEADERS,
    InvalidMessage,
    Request,
    ascii_query,
    check_method,
    max_head_bytes,
)

_COLON: Final = 0x3A


class StreamRequest(Request):
    """A request whose `connection` is a Stream."""

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self._stream = stream

    def describe(self, fields: tuple[Field, ...]) -> None:
        """Takes what the access log shows of a rejected request, without validating it."""
        values = dict(fields)
        self.method = values.get(b":method", b"").decode("latin-1")
        self.target = values.get(b":path", b"")
        self.authority = values.get(b":authority", b"")
        self.headers[b"user-agent"] = values.get(b"user-agent", b"")

    def set_head(self, fields: tuple[Field, ...], has_body: bool, max_line_bytes: int) -> None:
        """Takes the decoded headers. Raises InvalidMessage."""
        self.version = "2"
        cookies: list[bytes] = []
        for name, value in fields:
            if name == b"cookie":
                cookies.append(value)
            elif name[0] != _COLON:
                self._add_header(name, value)
            elif name == b":path":
                self.target = value.partition(b"#")[0]
            elif name == b":method":
                self.method = value.decode("latin-1")
            elif name == b":authority":
                self.authority = value
        if cookies:  # RFC 9113 8.2.3
            self._add_header(b"cookie", b"; ".join(cookies))
        self._check_size(max_line_bytes)
        check_method(self.method)
        host = self.headers.get(b"host")
        if host is not None:
            if self.authority and host.lower() != self.authority.lower():
                raise InvalidMessage("the Host header differs from :authority")
            self.authority = host
        if not self.target.isascii():
            path, separator, query = self.target.partition(b"?")
            if not path.isascii():
                raise InvalidMessage("the path contains a character that must be percent-encoded")
            self.target = path + separator + ascii_query(query)
        self._check_target()
        if not has_body:
            self._set_length(0)
        elif b"content-length" in self.headers:
            self._parse_length()
            self.is_complete = False
        else:
            self.is_chunked = True

    def _add_header(self, name: bytes, value: bytes) -> None:
        if len(self.lines) == MAX_HEADERS:
            raise InvalidMessage(f"there are more than {MAX_HEADERS} headers")
        self.lines.append((name, b"%b: %b\r\n" % (name, value)))
        self.headers[name] = self.headers[name] + b", " + value if name in self.headers else value

    def _check_size(self, max_line_bytes: int) -> None:
        """Applies the limits of HTTP/1.1."""
        start_bytes = len(self.method) + len(self.target)
        total_bytes, longest_bytes = start_bytes + len(self.authority), max(start_bytes, len(self.authority))
        for _, line in self.lines:
            total_bytes += len(line)
            longest_bytes = max(longest_bytes, len(line) - 2)
        if longest_bytes > max_line_bytes:
            raise InvalidMessage(f"a line is longer than {max_line_bytes} bytes")
        if total_bytes > (max_bytes := max_head_bytes(max_line_bytes)):
            raise InvalidMessage(f"the headers are larger than {max_bytes} bytes in total")

    async def read_all(self) -> bytearray:
        stream = self._stream
        stream.set_window(2 * self._unread_bytes)  # leaves room for padding
        while await stream.receive():
            pass
        self.is_complete = True
        return stream.take(len(stream.buffer))

    async def read(self) -> bytes | bytearray:
        """The caller must have passed on the previous part, because the client may now replace it."""
        stream = self._stream
        stream.acknowledge(stream.received_bytes - len(stream.buffer))
        stream.widen_window(self.length)
        while not stream.buffer or stream.received_bytes == self.length:
            stream.acknowledge(stream.received_bytes)  # Some clients need an open window to end the stream.
            if not await stream.receive():
                self.is_complete = True
                break
        return stream.take(len(stream.buffer))
