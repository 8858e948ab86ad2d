"""Reads HTTP/1.x messages from a connection, and decides where each one ends (RFC 9112 6.3).

httptools parses and validates the head, which is the start line and the headers. httptools is given nothing beyond
the head, because it cannot skip the body of a response to HEAD, and does not report the offset at which a message ends.
Whatever follows a message, such as a pipelined request, therefore stays in the connection's buffer.
"""

import asyncio
import re
from typing import Final
from urllib.parse import quote_from_bytes

import httptools

from kvstore.services.proxy.connection import Connection

MAX_HEADERS: Final = 128
MAX_RESPONSE_HEADERS: Final = 1024
MAX_HEAD_BYTES: Final = 64 * 1024  # limit for the start line and all headers together
LONG_LINES_PER_HEAD: Final = 4  # a head may always hold this many lines of the maximum length
CHUNKS_PER_ITERATION: Final = 64  # a body of tiny chunks yields to other connections after this many
MAX_RESPONSE_LINE_BYTES: Final = 64 * 1024  # limit for the status line and for each response header
MAX_CHUNK_LINE_BYTES: Final = 16 * 1024  # limit for a chunk's size with its extensions, and for each trailer
LAST_CHUNK: Final = b"0\r\n\r\n"
COPIES_OF_HEAD: Final = 3  # a head is in memory as `lines`, as `headers`, and in its forwarded form
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_FOLD: Final = re.compile(rb"\r?\n[ \t]+")
_BLANKS_AFTER_NAME: Final = re.compile(rb"(\n[^\s:]+)[ \t]+:")
_LENGTH_LINE: Final = re.compile(rb"(?im)^content-length:(.*)\n")
_QUERY: Final = re.compile(rb"[^?\n]*\?(\S*)")
_ASCII: Final = bytes(range(128))
_COMMON_METHODS: Final = frozenset(("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT"))
# Lowercase is rejected, as in nginx: a server that treats "head" as HEAD would disagree about the response's end.
_METHOD: Final = re.compile(r"[A-Z][A-Z0-9_-]*")
_CHUNK_SIZE: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;[\t -~\x80-\xff]*)?")
_TRAILER: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~\x80-\xff]*")
_LENIENT_TRAILER: Final = re.compile(rb"[^\r:]*:[^\r]*")
_NOT_IN_AUTHORITY: Final = re.compile(rb"[\t ,/\\?#@\x80-\xff]")
_CONTROL_CHARACTERS: Final = bytes([*range(9), *range(10, 32), 127])  # all except the tab
_ABSOLUTE_URL: Final = re.compile(rb"[a-zA-Z]+://(?:[^/?]*@)?([^/?]*)/?(.*)")


class InvalidMessage(Exception):
    """A message is malformed, ambiguous, too large or incomplete."""


class Message:
    """The head of a message, and the position in its body. Reads raise InvalidMessage and OSError, and lose no data if
    they are cancelled."""

    _is_lenient = False  # whether to tolerate the common deviations of servers from RFC 9112

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.version = "1.1"
        self.lines: list[tuple[bytes, bytes]] = []  # each header's name in lowercase, and its line
        self.headers: dict[bytes, bytes] = {}  # by name in lowercase; repeated values are joined by commas
        self.options: list[bytes] = []  # the tokens of the Connection header, in lowercase
        self.keeps_alive = False
        self.length: int | None = None  # the body's length; None if it is chunked or ends with the connection
        self.is_chunked = False
        self.is_complete = False  # whether the entire body has been read
        self._unread_bytes = 0  # unread bytes of the body or of the current chunk
        self._is_after_chunk = False
        self._chunk_count = 0
        self._trailer_count: int | None = None  # None before the last chunk

    def on_header(self, name: bytes, value: bytes) -> None:
        key, value = name.lower(), value.rstrip(b" \t")
        self.lines.append((key, b"%b: %b\r\n" % (name, value)))
        self.headers[key] = self.headers[key] + b", " + value if key in self.headers else value

    async def _take_head(self, max_line_bytes: int, max_headers: int) -> bytearray:
        """Waits for the start line and the headers, and removes them from the buffer."""
        connection, buffer = self.connection, self.connection.buffer
        connection.message_bytes = 0
        if buffer or await connection.receive():
            end = _END_OF_HEAD.search(buffer, 0, max_line_bytes)
            # The usual case: a small, complete head that does not begin with white space or a control character (up
            # to 0x20). Besides the headers, it has the start line and the empty line.
            if end and buffer[0] > 0x20 and buffer.count(b"\n", 0, end.end()) <= max_headers + 2:
                connection.message_bytes = COPIES_OF_HEAD * end.end()
                return connection.take(end.end())
        max_bytes = max_head_bytes(max_line_bytes)
        # The head is large, arrives in several parts, or follows empty lines. Read it line by line.
        head = bytearray()
        for _ in range(max_headers + 2):
            if not buffer and not await connection.receive():
                raise ConnectionResetError("the connection was closed")
            if not head and buffer[0] < 0x20 and buffer[0] not in b"\r\n":
                raise InvalidMessage("the message is not HTTP")  # a line of a TLS handshake may never end
            line = await self._read_line(max_line_bytes)
            if bytes(line) not in (b"\r\n", b"\n"):
                if not head and b"HTTP/" not in line:
                    raise InvalidMessage("the message is not HTTP")
                head += line
                connection.message_bytes = COPIES_OF_HEAD * len(head)
                if len(head) > max_bytes:
                    raise InvalidMessage(f"the headers are larger than {max_bytes} bytes in total")
            elif head:
                return head + line
        raise InvalidMessage(f"there are more than {max_headers} headers")

    def _parse_head(
        self, parser: httptools.HttpRequestParser | httptools.HttpResponseParser, head: bytearray
    ) -> None:
        try:
            parser.feed_data(head)
        except httptools.HttpParserUpgrade:
            pass
        except httptools.HttpParserError as error:
            raise InvalidMessage(str(error)) from None
        version, headers = parser.get_http_version(), self.headers
        if version not in ("1.1", "1.0"):
            raise InvalidMessage(f"HTTP/{version} is not supported")
        self.version = version
        if b"connection" in headers:
            self.options = [token.strip() for token in headers[b"connection"].lower().split(b",")]
        self.keeps_alive = b"close" not in self.options and (
            version == "1.1" or b"keep-alive" in self.options
        )
        if b"transfer-encoding" in headers:
            coding = headers[b"transfer-encoding"].lower()
            if self._is_lenient:  # an application and its server may both add the header
                coding = coding.replace(b"chunked, ", b"")
            if coding != b"chunked" or b"content-length" in headers:
                raise InvalidMessage("Transfer-Encoding must be chunked, and excludes Content-Length")
            self.is_chunked = True
            self.keeps_alive &= version == "1.1"
        elif b"content-length" in headers:
            self._parse_length()

    def _parse_length(self) -> None:
        value = self.headers[b"content-length"]
        if not value.isdigit() or len(value) > 20:
            raise InvalidMessage("Content-Length is not a number")
        self._set_length(int(value))

    def _set_length(self, length: int) -> None:
        self.length = self._unread_bytes = length
        self.is_complete, self.is_chunked = not length, False

    async def read_all(self) -> bytearray:
        """Returns a body whose length is known."""
        while len(self.connection.buffer) < self._unread_bytes:
            await self._receive()
        self.is_complete = True
        self.connection.message_bytes += self._unread_bytes
        return self.connection.take(self._unread_bytes)

    def skip(self, count: int) -> bool:
        """Counts bytes that bypass the connection's buffer as read. Returns False, and changes nothing, unless all of
        them belong to a body of known length or to the current chunk."""
        if count > self._unread_bytes:
            return False
        self._unread_bytes -= count
        self.is_complete = not self._unread_bytes and not self.is_chunked
        return True

    async def read(self) -> bytes | bytearray:
        """Returns the next part of the body, without chunk framing. The result is empty at the end, and also if the
        part has bypassed the buffer (see skip()).
        """
        connection = self.connection
        if self.is_chunked and not self._unread_bytes:
            self._chunk_count += 1
            if self._chunk_count % CHUNKS_PER_ITERATION == 0:
                await asyncio.sleep(0)
        while self.is_chunked and not self._unread_bytes and not self.is_complete:
            self._on_chunk_line(await self._read_line(MAX_CHUNK_LINE_BYTES))
        if self.is_complete:
            return b""
        if not self._unread_bytes:  # the body ends with the connection
            self.is_complete = not connection.buffer and not await connection.receive()
            return connection.take(len(connection.buffer))
        if not connection.buffer:
            await self._receive()
        data = connection.take(self._unread_bytes)
        self._unread_bytes -= len(data)
        self.is_complete = not self._unread_bytes and not self.is_chunked
        return data

    async def _receive(self) -> None:
        if not await self.connection.receive():
            raise InvalidMessage("the connection was closed before the end of the message")

    async def _read_line(self, max_bytes: int) -> bytearray:
        """Returns the next line with its line break, which does not count toward `max_bytes`."""
        while (end := self.connection.buffer.find(b"\n", 0, max_bytes + 2)) < 0:
            if len(self.connection.buffer) >= max_bytes + 2:
                raise InvalidMessage(f"a line is longer than {max_bytes} bytes")
            await self._receive()
        return self.connection.take(end + 1)

    def _on_chunk_line(self, line: bytearray) -> None:
        if not self._is_lenient and not line.endswith(b"\r\n"):
            raise InvalidMessage("a line of the chunked body does not end with CRLF")
        line = line.rstrip() if self._is_lenient else line[:-2]
        if self._trailer_count is not None:
            self._trailer_count += 1
            trailer = _LENIENT_TRAILER if self._is_lenient else _TRAILER
            if line and (self._trailer_count > MAX_HEADERS or not trailer.fullmatch(line)):
                raise InvalidMessage("the trailers are invalid")
            self.is_complete = not line
        elif self._is_after_chunk:
            if line:
                raise InvalidMessage("a chunk is longer than its declared size")
            self._is_after_chunk = False
        elif size := _CHUNK_SIZE.fullmatch(line):
            self._unread_bytes, self._is_after_chunk = int(size[1], 16), True
            if not self._unread_bytes:
                self._trailer_count = 0
        else:
            raise InvalidMessage("the size of a chunk is invalid")


class Request(Message):
    """A client's request."""

    method = ""
    target = b""  # path and query as the client sent them
    authority = b""  # the requested HOST[:PORT]

    def on_url(self, part: bytes) -> None:
        self.target += part

    async def read_head(self, max_line_bytes: int) -> None:
        head = await self._take_head(max_line_bytes, MAX_HEADERS)
        if not head.isascii() and (query := _QUERY.match(bytes(head))):
            head[query.start(1) : query.end(1)] = ascii_query(query[1])
        self.method = head[: head.find(b" ")].decode("latin-1")
        if self.method not in _COMMON_METHODS:
            check_method(self.method)
            head[: len(self.method)] = b"POST"  # httptools accepts only a fixed list of methods
        self._parse_head(httptools.HttpRequestParser(self), head)
        self.authority = self.headers.get(b"host", b"")
        if self.authority.count(b",") or (self.version == "1.1" and b"host" not in self.headers):
            raise InvalidMessage("there must be exactly one Host header")
        if self.is_chunked and self.version == "1.0":
            raise InvalidMessage("HTTP/1.0 has no Transfer-Encoding")
        if self.length is None and not self.is_chunked:
            self._set_length(0)
        self.target = self.target.partition(b"#")[0]
        if not self.target.startswith(b"/") and (url := _ABSOLUTE_URL.fullmatch(self.target)):
            self.authority, self.target = url[1], b"/" + url[2]  # the URL overrides Host (RFC 9112 3.2.2)
        self._check_target()

    def _check_target(self) -> None:
        if not self.target.startswith(b"/") and self.target != b"*" and self.method != "CONNECT":
            raise InvalidMessage("the target must be a path, a URL or *")
        if _NOT_IN_AUTHORITY.search(self.authority):  # the host is matched to wildcards and copied into URLs
            raise InvalidMessage("the host contains an invalid character")


class Response(Message):
    """An instance's response."""

    _is_lenient = True
    status = 0
    reason = b""

    def on_status(self, part: bytes) -> None:
        self.reason += part.translate(None, _CONTROL_CHARACTERS)

    async def read_head(self, method: str) -> None:
        """Reads the status line and the headers. `method` is the method of the request."""
        head = await self._take_head(MAX_RESPONSE_LINE_BYTES, MAX_RESPONSE_HEADERS)
        try:
            status = self._parse_status(head)
        except InvalidMessage:
            self.lines, self.headers, self.reason = [], {}, b""
            status = self._parse_status(bytearray(_normalized(bytes(head))))
            self.keeps_alive = False  # If the instance meant another length, no other client gets the rest.
        self.status = status
        if status < 100:
            raise InvalidMessage(f"status {status} is invalid")
        if status < 200 or status == 204:
            if self.length or self.is_chunked:  # the instance may send a body although none is allowed
                self.keeps_alive = False
            self.lines = [line for line in self.lines if line[0] != b"content-length"]
            self._set_length(0)
        elif status == 304 or method == "HEAD":
            self._set_length(0)
        elif self.length is None and not self.is_chunked:
            self.keeps_alive = False

    def _parse_status(self, head: bytearray) -> int:
        """Parses the head, and returns the status code."""
        parser = httptools.HttpResponseParser(self)
        parser.set_dangerous_leniencies(lenient_optional_cr_before_lf=True)
        self._parse_head(parser, head)
        return parser.get_status_code()


def _normalized(head: bytes) -> bytes:
    """Returns a response's head without the unambiguous deviations that httptools rejects: folded lines, blanks before
    a colon (RFC 9112 5), and repetitions of the same Content-Length (RFC 9110 8.6)."""
    head = _BLANKS_AFTER_NAME.sub(rb"\1:", _FOLD.sub(b" ", head))
    lengths = [value.strip(b" \t\r") for value in b",".join(_LENGTH_LINE.findall(head)).split(b",")]
    if len(lengths) > 1 and len(set(lengths)) == 1:
        return _LENGTH_LINE.sub(b"", head).replace(b"\n", b"\nContent-Length: %b\r\n" % lengths[0], 1)
    return head


def max_head_bytes(max_line_bytes: int) -> int:
    """Returns the limit for the start line and all headers together."""
    return max(MAX_HEAD_BYTES, LONG_LINES_PER_HEAD * max_line_bytes)


def check_method(method: str) -> None:
    """Raises InvalidMessage if a request's method is malformed."""
    if method not in _COMMON_METHODS and not _METHOD.fullmatch(method):
        raise InvalidMessage("the method must consist of uppercase letters, digits, - and _")


def ascii_query(query: bytes) -> bytes:
    """Percent-encodes the non-ASCII bytes of a query, which curl sends, but httptools and many servers reject."""
    return quote_from_bytes(query, _ASCII).encode()


def chunk(data: bytes | bytearray) -> bytes:
    """Returns non-empty data as one chunk."""
    return b"".join((b"%x\r\n" % len(data), data, b"\r\n"))


def text(value: bytes) -> str:
    """Decodes a target or a header value without losing bytes."""
    return value.decode("utf-8", "surrogateescape")
