"""The headers that the built-in proxy generates."""

from email.utils import formatdate

from kvstore.services.proxy.headers import _date_header


def test_the_date_has_the_format_of_rfc_9110():
    for second in range(1_700_000_000, 1_740_000_000, 400_009):
        assert _date_header(second) == f"Date: {formatdate(second, usegmt=True)}\r\n".encode()
