"""A write waits behind only a few large transactions, however many another client has sent.

The window limits the total weight of the large writes that are proposed but not yet applied.
"""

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


class PipelineHarness:
    """A write pipeline with a fake driver. If `error` is set, every proposal fails with it."""

    def __init__(self):
        self.proposed = []
        self.error = None
        machine = SimpleNamespace(
            auth=AuthStore(), quotas=Quotas(), space=Space(0, 1 << 40, int), memory_bytes=128 << 20
        )
        guard = SimpleNamespace(client_of=lambda call: call.client)
        self.writes = WritePipeline(
            SimpleNamespace(enqueue=self._enqueue), machine, guard, None, None, None, None, 1 << 30
        )

    def _enqueue(self, kind, payload, done, author):
        if self.error is not None:
            done(self.error)
        else:
            self.proposed.append((payload, done))

    def send(self, client, payload, cost=COST):
        call = FakeCall()
        call.client = client
        self.writes.submit(call, Kind.TXN, payload, lambda outcome: call.finish(), cost=cost)
        return call

    def apply(self):
        """Completes all pending proposals, and returns their payloads."""
        proposed, self.proposed = self.proposed, []
        for _, done in proposed:
            done((1, b""))
        return [payload for payload, _ in proposed]


def test_few_large_writes_are_proposed_at_a_time_and_clients_alternate():
    harness = PipelineHarness()
    calls = [harness.send("greedy", b"%d" % number) for number in range(6)]
    harness.send("modest", b"modest")
    assert harness.apply() == [b"0", b"1", b"2"]
    assert [call.ended is not None for call in calls] == [True] * 3 + [False] * 3
    calls[5].cancelled = True
    assert [harness.apply() for _ in range(2)] == [[b"3", b"modest", b"4"], []]
    assert calls[5].ended is None


def test_other_writes_are_proposed_alongside_a_huge_write():
    harness = PipelineHarness()
    harness.send("a", b"huge", 10 * WINDOW_WEIGHT)
    harness.send("a", b"next")
    assert harness.apply() == [b"huge", b"next"]


def test_failed_proposals_release_the_window():
    harness = PipelineHarness()
    calls = [harness.send("a", b"%d" % number) for number in range(5_000)]
    harness.error = errors.Stopped()
    harness.apply()
    assert all(call.ended is not None for call in calls)
    assert (harness.writes._window_left, harness.writes._waiting_bytes_left) == (WINDOW_WEIGHT, 16 << 20)


@pytest.mark.parametrize("is_full", [False, True])
def test_the_size_of_waiting_writes_is_limited(is_full):
    harness = PipelineHarness()
    for _ in range(3):
        harness.send("a", b"first")
    harness.send("a", bytes((16 << 20) + is_full))
    assert (harness.send("b", b"more").ended is not None) == is_full
