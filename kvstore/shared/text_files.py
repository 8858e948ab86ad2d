"""Decodes text files that users write, in the encodings in which editors and shells save them."""

from __future__ import annotations

import codecs

# UTF-32 comes first, because its little-endian mark begins with that of UTF-16. Windows PowerShell's `>` writes UTF-16.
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
