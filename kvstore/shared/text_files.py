"""Reads files of a limited size, and decodes text in the encodings in which editors and shells save it."""

from __future__ import annotations

import codecs
import errno

TYPE_CHECKING = False  # instead of typing.TYPE_CHECKING, to save the import
if TYPE_CHECKING:
    from typing import IO

DATA_BYTES_MAX = 256 << 20
"""The largest input with keys and values, in bytes. Parsing needs several times as much memory."""
SETTINGS_BYTES_MAX = 4 << 20
"""The largest configuration file or interactive command, in bytes. Anything larger is the wrong file."""

# UTF-32 comes first, because its little-endian byte order mark begins with UTF-16's mark. Windows PowerShell's `>`
# writes UTF-16.
_ENCODINGS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "UTF-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "UTF-16"),
)


class InvalidText(ValueError):
    """A file is not text in a supported encoding. `line` counts from 1."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")
        self.line = line
        self.reason = reason


def too_large(bytes_max: int) -> OSError:
    """Returns the error for input that exceeds a limit."""
    return OSError(errno.EFBIG, f"it is larger than the limit of {bytes_max >> 20} MiB")


def read_limited(stream: IO[bytes], bytes_max: int) -> bytes:
    """Returns the rest of a stream. Raises OSError if it has more than `bytes_max` bytes, even if it is endless."""
    chunks, size = [], 0
    while chunk := stream.read(1 << 20):
        if (size := size + len(chunk)) > bytes_max:
            raise too_large(bytes_max)
        chunks.append(chunk)
        if len(chunk) < 1 << 20 and stream.isatty():  # Another read would wait for a second Ctrl-D.
            break
    return b"".join(chunks)


def decode_text(content: bytes) -> str:
    """Returns the text without its byte order mark and with LF line endings. Without a mark, the content must be UTF-8.
    Raises InvalidText."""
    encoding = next((name for marks, name in _ENCODINGS if content.startswith(marks)), "UTF-8")
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        raise InvalidText(line, f"this is not {encoding}; save the file as UTF-8") from None
    text = text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    if "\0" in text:  # typically UTF-16 without a byte order mark
        line = text.partition("\0")[0].count("\n") + 1
        raise InvalidText(line, "this is not text (it contains a NUL byte); save the file as UTF-8")
    return text
