"""Reads certificate files without an X.509 library.

The ssl module does not expose the certificates that a context has loaded, and cryptography would add 11 MB to every
member with TLS. So this module reads the two fields that it needs from the DER encoding (RFC 5280 4.1).
"""

import binascii
import os
from collections.abc import Iterator
from datetime import datetime
from typing import Final

_PEM_LABELS: Final = (b"CERTIFICATE", b"X509 CERTIFICATE", b"TRUSTED CERTIFICATE")
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17
_BMP_STRING_TAG: Final = 0x1E
_COMMON_NAME_OID: Final = b"\x55\x04\x03"  # 2.5.4.3


def read_der(path: str) -> tuple[bytes, ...]:
    """Returns the certificates in a PEM file, or nothing if it is not a readable, regular file. This blocks."""
    if not os.path.isfile(path):
        return ()
    try:
        with open(path, "rb") as file:
            return tuple(_certificates(file.read()))
    except OSError, ValueError:
        return ()


def first_to_expire(pem: bytes) -> tuple[float, str]:
    """Returns the Unix time of the earliest expiry in a PEM file, and that certificate's common name. Raises
    ValueError."""
    try:
        return min(map(_read_certificate, _certificates(pem)))
    except IndexError, ValueError:
        raise ValueError("expected X.509 certificates in PEM format") from None


def _certificates(pem: bytes) -> Iterator[bytes]:
    """Yields the DER encoding of each certificate in a PEM file. Raises ValueError."""
    for block in pem.split(b"-----BEGIN ")[1:]:
        label, _, rest = block.partition(b"-----")
        body, _, end = rest.partition(b"-")
        if label in _PEM_LABELS and end.startswith(b"----END"):
            yield binascii.a2b_base64(body)


def _read_certificate(der: bytes) -> tuple[float, str]:
    signed = _first(_first(der))
    _serial, _algorithm, _issuer, validity, subject, *_ = (
        content for tag, content in _elements(signed) if tag != _VERSION_TAG
    )
    _, (tag, digits) = _elements(validity)
    text = digits.decode()
    if tag == _UTC_TIME_TAG:  # UTCTime has a two-digit year, from 1950 to 2049.
        text = ("19" if text >= "50" else "20") + text
    not_after = datetime.fromisoformat(f"{text[:8]}T{text[8:]}")
    common_name = ""
    for _, names in _elements(subject):
        for _, attribute in _elements(names):
            (_, identifier), (tag, value) = _elements(attribute)
            if identifier == _COMMON_NAME_OID:
                common_name = value.decode("utf-16-be" if tag == _BMP_STRING_TAG else "utf-8", "replace")
    return not_after.timestamp(), common_name


def _first(der: bytes) -> bytes:
    for _, content in _elements(der):
        return content
    raise ValueError("empty sequence")


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the tag and the content of consecutive DER elements."""
    offset = 0
    while offset < len(der):
        tag, size = der[offset], der[offset + 1]
        offset += 2
        if size & 0x80:  # In the long form, the low bits give the number of length bytes that follow.
            width = size & 0x7F
            size = int.from_bytes(der[offset : offset + width])
            offset += width
        yield tag, der[offset : offset + size]
        offset += size
