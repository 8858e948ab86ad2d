"""Splits a streamed body into its JSON objects, with or without line breaks between them.

This module does no I/O. Each byte is scanned once, no matter how the body is fragmented. The scan only finds where
objects end, and json_mapping.parse() checks whether they are well formed."""

import re

from kvstore.member.http.json_mapping import BadRequest

_WHITESPACE = b" \t\r\n"
_QUOTE_OR_BRACKET = re.compile(rb'["{}\[\]]')
_QUOTE_OR_BACKSLASH = re.compile(rb'["\\]')


class TooLarge(ValueError):
    """An object is larger than any message may be."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(f"a request is larger than {bytes_max} bytes")


class JsonObjects:
    """feed() returns the objects that are complete. end() checks that none is incomplete at the end of the body."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._position = 0  # where to continue scanning
        self._depth = 0
        self._in_string = False

    @property
    def buffered_bytes(self) -> int:
        """The size of the incomplete object."""
        return len(self._buffer)

    def feed(self, data: bytes) -> list[bytes]:
        """Adds data and returns the completed objects. Raises TooLarge, or BadRequest for input that is not an
        object."""
        self._buffer += data
        objects: list[bytes] = []
        while self._scan(objects):
            pass
        if len(self._buffer) > self._bytes_max:
            raise TooLarge(self._bytes_max)
        return objects

    def end(self) -> None:
        """Raises BadRequest if the body ends within an object."""
        if self._buffer:
            raise BadRequest("invalid JSON: the body ends within an object")

    def _scan(self, objects: list[bytes]) -> bool:
        """Scans to the next quote or bracket. Returns False if more data is needed."""
        buffer = self._buffer
        if not self._depth:
            self._start_object()
            return bool(self._depth)
        if self._in_string:
            match = _QUOTE_OR_BACKSLASH.search(buffer, self._position)
            if match is None:
                self._position = len(buffer)
                return False
            if match[0] == b'"':
                self._in_string = False
                self._position = match.end()
            elif match.end() < len(buffer):
                self._position = match.end() + 1  # past the escaped character
            else:
                self._position = match.start()
                return False
            return True
        match = _QUOTE_OR_BRACKET.search(buffer, self._position)
        if match is None:
            self._position = len(buffer)
            return False
        self._position = match.end()
        if match[0] == b'"':
            self._in_string = True
            return True
        self._depth += 1 if match[0] in b"{[" else -1
        if not self._depth:
            if self._position > self._bytes_max:
                raise TooLarge(self._bytes_max)
            objects.append(bytes(buffer[: self._position]))
            del buffer[: self._position]
            self._position = 0
        return True

    def _start_object(self) -> None:
        """Skips white space, and starts the next object."""
        buffer, start = self._buffer, 0
        while start < len(buffer) and buffer[start] in _WHITESPACE:
            start += 1
        del buffer[:start]
        if not buffer:
            return
        if buffer[:1] != b"{":
            raise BadRequest(f"invalid JSON: a request begins with {{, not with {chr(buffer[0])!r}")
        self._depth = self._position = 1
