"""Other writes wait for a few large transactions, and not for all that a client has sent."""

from types import SimpleNamespace

import pytest

from kvstore import errors
from kvstore.member.api.writes import WINDOW_WEIGHT, WritePipeline
from kvstore.member.commands import Kind
from kvstore.member.state.auth.store import AuthStore
from kvstore.member.state.mvcc.quotas import Quotas
from kvstore.member.state.storage.space import Space
from tests.support.fakes import FakeCall

COST = WINDOW_WEIGHT // 3


class Bench:
    """refuses: the error of all writes from now on."""

    def __init__(self):
        self.proposed = []
        self.refuses = None
        machine = SimpleNamespace(
            auth=AuthStore(), quotas=Quotas(), space=Space(0, 1 << 40, int), memory_bytes=128 << 20
        )
        guard = SimpleNamespace(client_of=lambda call: call.client)
        self.writes = WritePipeline(
            SimpleNamespace(enqueue=self._enqueue), machine, guard, None, None, None, None, 1 << 30
        )

    def _enqueue(self, kind, payload, done, author):
        if self.refuses is not None:
            done(self.refuses)
        else:
            self.proposed.append((payload, done))

    def send(self, client, payload, cost=COST):
        call = FakeCall()
        call.client = client
        self.writes.submit(call, Kind.TXN, payload, lambda outcome: call.finish(), cost=cost)
        return call

    def apply(self):
        """Applies all that is proposed. Returns what it was."""
        proposed, self.proposed = self.proposed, []
        for _, done in proposed:
            done((1, b""))
        return [payload for payload, _ in proposed]


def test_a_few_are_proposed_at_a_time_and_clients_take_turns():
    bench = Bench()
    calls = [bench.send("greedy", b"%d" % number) for number in range(6)]
    bench.send("modest", b"modest")
    assert bench.apply() == [b"0", b"1", b"2"]
    assert [call.ended is not None for call in calls] == [True] * 3 + [False] * 3
    calls[5].cancelled = True
    assert [bench.apply() for _ in range(2)] == [[b"3", b"modest", b"4"], []]
    assert calls[5].ended is None


def test_others_are_proposed_alongside_a_huge_one():
    bench = Bench()
    bench.send("a", b"huge", 10 * WINDOW_WEIGHT)
    bench.send("a", b"next")
    assert bench.apply() == [b"huge", b"next"]


def test_refusals_free_the_way():
    bench = Bench()
    calls = [bench.send("a", b"%d" % number) for number in range(5_000)]
    bench.refuses = errors.Stopped()
    bench.apply()
    assert all(call.ended is not None for call in calls)
    assert (bench.writes._window_left, bench.writes._waiting_bytes_left) == (WINDOW_WEIGHT, 16 << 20)


@pytest.mark.parametrize("is_full", [False, True])
def test_what_waits_is_limited(is_full):
    bench = Bench()
    for _ in range(3):
        bench.send("a", b"first")
    bench.send("a", bytes((16 << 20) + is_full))
    assert (bench.send("b", b"more").ended is not None) == is_full
