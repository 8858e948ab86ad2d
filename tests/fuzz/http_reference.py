"""A strict HTTP/1.1 parser that follows RFC 9112, and shares no code with the proxy or with httptools."""

import io
import re
from dataclasses import dataclass

_TOKEN = rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
_TEXT = rb"[\t -~\x80-\xff]*"
_REQUEST_LINE = rb"(%b) ([!-~\x80-\xff]+) HTTP/1\.[01]" % _TOKEN
_STATUS_LINE = rb"HTTP/1\.[01] ([1-9]\d\d) %b" % _TEXT


class Malformed(Exception):
    """The input violates the grammar, or the length of its body is ambiguous."""


class Incomplete(Exception):
    """The input ends within a message."""


@dataclass
class Message:
    start: tuple[bytes, ...]  # the method and the target, or the status
    headers: list[tuple[bytes, bytes]]
    body: bytes = b""

    def values(self, name):
        return [value for key, value in self.headers if key == name]


class Reader:
    """Reads one message after another from a byte string. Its methods raise Malformed and Incomplete."""

    def __init__(self, data):
        self._input = io.BytesIO(data)
        self._size = len(data)

    @property
    def rest(self):
        return self._input.getvalue()[self._input.tell() :]

    def request(self, *, allows_spaces=False):
        """Reads a request. `allows_spaces` tolerates repeated spaces in the request line, as a recipient may (RFC 9112
        3)."""
        pattern = _REQUEST_LINE.replace(b" ", b" +") if allows_spaces else _REQUEST_LINE
        while self.rest.startswith((b"\r\n", b"\n")):  # RFC 9112 2.2
            self._input.readline()
        message = Message(self._line(pattern).groups(), self._fields())
        message.body = self._body(message) or b""
        return message

    def response(self, method):
        message = Message(self._line(_STATUS_LINE).groups(), self._fields())
        [status] = message.start
        if method != b"HEAD" and status >= b"200" and status not in (b"204", b"304"):
            body = self._body(message)
            message.body = self._input.read() if body is None else body
        return message

    def _line(self, pattern):
        line = self._input.readline()
        if not line.endswith(b"\n"):
            raise Incomplete
        if not (match := re.fullmatch(rb"(?:%b)\r\n" % pattern, line)):
            raise Malformed(line[:200])
        return match

    def _fields(self):
        fields = []
        while (field := self._line(rb"(%b):(%b)|" % (_TOKEN, _TEXT)))[1]:
            fields.append((field[1].lower(), field[2].strip(b" \t")))
        return fields

    def _read_exactly(self, count):
        if count > self._size - self._input.tell():
            raise Incomplete
        return self._input.read(count)

    def _body(self, message):
        """Reads the body of the message. Returns None if no header declares a body."""
        lengths, codings = message.values(b"content-length"), message.values(b"transfer-encoding")
        if not lengths and not codings:
            return None
        if len(lengths) == 1 and lengths[0].isdigit() and not codings:
            return self._read_exactly(int(lengths[0]))
        if lengths or [coding.lower() for coding in codings] != [b"chunked"]:
            raise Malformed(lengths, codings)
        body = b""
        while size := int(self._line(rb"([0-9A-Fa-f]+)(?:;%b)?" % _TEXT)[1], 16):
            body += self._read_exactly(size)
            self._line(b"")
        self._fields()
        return body
