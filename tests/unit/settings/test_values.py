"""kvstore/member/settings/values.py: values in Go's notation."""

import pytest

from kvstore.member.settings.values import archive_url, integer
from kvstore.shared.durations import parse_duration

SECONDS = {"1h30m": 5400, "500ms": 0.5, "1.5s": 1.5, ".5s": 0.5, "+5s": 5, "250µs": 0.00025, "0": 0}
ARCHIVES = ("", "file:///backup", "file://localhost/b", "s3://b", "s3://b/x?endpoint=http://h:1")


@pytest.mark.parametrize(
    ("parse", "text", "value"),
    [
        *((parse_duration, text, pytest.approx(seconds)) for text, seconds in SECONDS.items()),
        *(
            (integer, text, 64)
            for text in ("64", "0x40", "0X4_0", "0o100", "0100", "0b1000000", "+64", "6_4")
        ),
        *((parse_duration, text, days * 86_400) for text, days in (("30d", 30), ("12h", 0.5), ("0", 0))),
        *((archive_url, text, text) for text in ARCHIVES),
    ],
)
def test_values(parse, text, value):
    assert parse(text) == value


@pytest.mark.parametrize(
    ("parse", "texts", "problem"),
    [
        (parse_duration, ["5 apples", "5", "s", "-5s", "1h 30m"], "duration"),
        (integer, ["", "64 ", "6__4", "_64", "08", "0x", "1e3", "٦٤", "64\r"], "whole number"),
        (parse_duration, ["d", ".d", "+", "1.2.3s", "1dd", "٦s", "9" * 400 + "s"], "invalid duration"),
        (
            archive_url,
            ["/backup", "file://host/b", "file:///", "s3:///x", "http://h/b"],
            "file:///DIRECTORY or s3://BUCKET/PREFIX",
        ),
    ],
)
def test_invalid_values(parse, texts, problem):
    for text in texts:
        with pytest.raises(ValueError, match=problem):
            parse(text)
