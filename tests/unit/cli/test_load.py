"""kvctl check perf: its schedule of puts, and the evaluation of the results."""

from collections import Counter

import pytest

from kvstore.cli.commands.check.command import PERF, judge
from kvstore.cli.commands.check.load import Load, Outcome, Schedule


@pytest.mark.parametrize(
    ("load", "now", "sent_at"),
    [
        (Load(clients=1, puts_per_second=10, duration_s=0.35), 0.0, [0.0, 0.1, 0.2, 0.3, None]),
        # Puts that are late are sent immediately, to keep the average rate.
        (Load(clients=1, puts_per_second=10), 0.25, [0.25, 0.25, 0.25, 0.3]),
        (Load(clients=1, puts=3), 5.0, [5.0, 5.0, 5.0, None]),
    ],
)
def test_schedule(load, now, sent_at):
    schedule = Schedule(load, now=0.0)
    assert [schedule.next_at(now) for _ in sent_at] == pytest.approx(sent_at)


def outcome(*, rate=150, slowest_s=0.01, spread_s=0.0, errors=0):
    """Returns the result of 60 s at this rate. Half of the puts take slowest_s, and the rest 2 * spread_s less."""
    count = int(rate * 60)
    latencies_s = [slowest_s, slowest_s - 2 * spread_s] * (count // 2)
    return Outcome(60.0, latencies_s, Counter({"etcdserver: request timed out": errors} if errors else {}))


PASSING_OUTPUT = (
    "PASS: Throughput is 151 writes/s\nPASS: Slowest request took 0.010000s\n"
    "PASS: Stddev is 0.000000s\nPASS\n"
)


@pytest.mark.parametrize(
    ("result", "printed"),
    [
        (outcome(), PASSING_OUTPUT),
        (
            outcome(rate=135),
            PASSING_OUTPUT.replace("PASS: Throughput is 151", "FAIL: Throughput too low: 136"),
        ),
        (
            outcome(slowest_s=0.6),
            PASSING_OUTPUT.replace("PASS: Slowest request took 0.01", "Slowest request took too long: 0.60"),
        ),
        (
            outcome(slowest_s=0.4, spread_s=0.15),
            PASSING_OUTPUT.replace("0.010000", "0.400000").replace(
                "PASS: Stddev is 0.00", "Stddev too high: 0.15"
            ),
        ),
        (
            outcome(errors=3),
            "FAIL: too many errors\nFAIL: ERROR(etcdserver: request timed out) -> 3\n" + PASSING_OUTPUT,
        ),
    ],
)
def test_check_perf_passes_or_fails_like_etcdctl(capsys, result, printed):
    passes = printed == PASSING_OUTPUT
    assert judge(result, PERF["s"]) is passes
    expected = printed if passes else printed.removesuffix("PASS\n") + "FAIL\n"
    assert capsys.readouterr().out == expected
