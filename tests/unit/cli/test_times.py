"""Times and durations. The invariant: whatever a command prints is parsed back to exactly the same value."""

import random
import time

import pytest

from kvstore.catalog import instance
from kvstore.cli.options import SECONDS
from kvstore.cli.text import format_duration, parse_duration_s
from kvstore.cli.times import format_time, parse_time_ms
from kvstore.member.settings.config import load
from kvstore.member.settings.flags import FLAGS
from kvstore.shared.durations import age, in_whole_units, parse_duration_ns
from tests.support.depth import scaled

NOW_MS = 1_797_775_390_214  # 2026-12-20T14:03:10.214Z
BERLIN = "CET-1CEST,M3.5.0,M10.5.0/3"


@pytest.fixture
def set_zone():
    with pytest.MonkeyPatch.context() as patch:
        yield lambda zone: (patch.setenv("TZ", zone), time.tzset())
    time.tzset()


@pytest.mark.parametrize("zone", ["UTC0", BERLIN, "NPT-5:45", "HST10"])
def test_printed_times_round_trip(set_zone, zone):
    set_zone(zone)
    rng = random.Random(zone)
    clock_change_ms = parse_time_ms("2026-10-25T01:00:00Z", NOW_MS)
    for _ in range(scaled(500)):
        for at_ms in (
            rng.randrange(10**12, 4 * 10**12),
            clock_change_ms + rng.randrange(-(10**7), 10**7),
        ):
            for formatter in (format_time, instance.format_time, str):
                assert parse_time_ms(formatter(at_ms), NOW_MS) == at_ms, formatter(at_ms)


def test_printed_durations_round_trip():
    rng = random.Random(1)
    for _ in range(scaled(2_000)):
        nanoseconds = rng.randrange(10 ** rng.randrange(1, 16))
        text = format_duration(nanoseconds / 1e9)
        assert (parse_duration_ns(text), format_duration(parse_duration_s(text))) == (nanoseconds, text)
        assert parse_time_ms(text, NOW_MS) == NOW_MS - nanoseconds // 10**6
        rounded = age(nanoseconds / 1e9)
        assert age(parse_duration_s(rounded)) == rounded


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-12-20 15:03:10", "2026-12-20T14:03:10.000Z"),
        ("2026-07-01", "2026-06-30T22:00:00.000Z"),
        ("2026-12-20t14:03:10.214999999z", "2026-12-20T14:03:10.214Z"),
        ("9:30", "2026-12-20T08:30:00.000Z"),
        ("15:04", "2026-12-19T14:04:00.000Z"),
        ("14:03:10.100Z", "2026-12-20T14:03:10.100Z"),
        ("1.5d ago", "2026-12-19T02:03:10.214Z"),
        ("1970-01-01T00:00:00Z", "1970-01-01T00:00:00.001Z"),
        ("9" * 30 + "d", "1970-01-01T00:00:00.001Z"),
    ],
)
def test_times_that_users_type_are_parsed(set_zone, text, expected):
    set_zone(BERLIN)
    assert instance.format_time(parse_time_ms(text, NOW_MS)) == expected


@pytest.mark.parametrize(
    "text",
    ["", " ago", "7", "1234", "7x", "-5m", "25:00", "1797775390", "2026-10-25 02:30", "2026-03-29 02:30"],
)
def test_invalid_and_ambiguous_times_are_rejected(set_zone, text):
    set_zone(BERLIN)
    with pytest.raises(ValueError, match=f'time "{text}": '):
        parse_time_ms(text, NOW_MS)


def test_member_flags_with_a_duration_accept_days():
    flags = [flag for flag in FLAGS.values() if flag.default[:1].isdigit() and flag.default[-1] in "smhd"]
    assert len(flags) > 10
    assert {flag.parse("1d12h") for flag in flags} == {36 * 3600}


def test_flags_that_count_seconds_or_milliseconds_also_take_durations():
    config = load(["--heartbeat-interval=50ms", "--election-timeout=1.5s"], {})
    assert (config.heartbeat_interval_ms, config.election_timeout_ms) == (50, 1500)
    assert [SECONDS.convert(text, None, None) for text in ("90", "0x10", "1m30s", "1d")] == [
        90,
        16,
        90,
        86400,
    ]
    with pytest.raises(ValueError, match="expected a multiple of 1s"):
        in_whole_units("1500ms", "s")
