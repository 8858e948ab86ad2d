"""Parses lease IDs in each form in which kvctl prints them."""

from kvstore.cli.process import is_named_etcdctl
from kvstore.cli.text import parse_int


def parse_lease_id(text: str) -> int:
    """Parses a hexadecimal ID, as etcdctl does. Text that is too large for that is read as the decimal ID of -w json
    and -w fields, or as the unsigned ID of a diff. No text has two meanings. Raises ValueError with Go's message."""
    try:
        return parse_int(text, 16)
    except ValueError as error:
        if is_named_etcdctl():
            raise
        try:
            if text.removeprefix("-").isdecimal():
                return parse_int(text)
            return parse_int(text, 16, signed=False) - 2**64
        except ValueError:
            raise error from None
