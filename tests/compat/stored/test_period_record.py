"""A periodic job reads the record of its last period in every released format."""

from pathlib import Path

from kvstore.client.recipes._periods import _parse


def test_format_1():
    record = Path(__file__).with_name("period-record-1").read_bytes()
    assert _parse(b"job/last-period", record) == 1_700_000_040_000
