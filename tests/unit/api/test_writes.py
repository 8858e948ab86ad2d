"""A write waits behind only a few large transactions, however many another client has sent.

The window limits the total weight of the large writes that are proposed but not yet applied.
"""

import pytest

from kvstore import errors
from kvstore.member.api.writes import WINDOW_WEIGHT
from kvstore.member.commands import Kind
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ServiceHarness
from tests.unit.state.harness import Replica

COST = WINDOW_WEIGHT // 3


class PipelineHarness(ServiceHarness):
    """A write pipeline whose proposals wait. If `error` is set, every proposal fails with it."""

    def __init__(self, replica):
        self.proposed = []
        self.error = None
        replica.machine.memory_bytes = 128 << 20
        super().__init__(replica, [f"--max-request-bytes={32 << 20}"])
        self.writes = self.context.writes

    def _propose(self, kind, payload, done):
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


@pytest.fixture
def harness(tmp_path):
    return PipelineHarness(Replica(tmp_path))


def test_few_large_writes_are_proposed_at_a_time_and_clients_alternate(harness):
    calls = [harness.send("greedy", b"%d" % number) for number in range(6)]
    harness.send("modest", b"modest")
    assert harness.apply() == [b"0", b"1", b"2"]
    assert [call.ended is not None for call in calls] == [True] * 3 + [False] * 3
    calls[5].cancelled = True
    assert [harness.apply() for _ in range(2)] == [[b"3", b"modest", b"4"], []]
    assert calls[5].ended is None


def test_other_writes_are_proposed_alongside_a_huge_write(harness):
    harness.send("a", b"huge", 10 * WINDOW_WEIGHT)
    harness.send("a", b"next")
    assert harness.apply() == [b"huge", b"next"]


def test_failed_proposals_release_the_window(harness):
    calls = [harness.send("a", b"%d" % number) for number in range(5_000)]
    harness.error = errors.Stopped()
    harness.apply()
    assert all(call.ended is not None for call in calls)
    assert (harness.writes._window_left, harness.writes._waiting_bytes_left) == (WINDOW_WEIGHT, 16 << 20)


@pytest.mark.parametrize("is_full", [False, True])
def test_the_size_of_waiting_writes_is_limited(harness, is_full):
    for _ in range(3):
        harness.send("a", b"first")
    harness.send("a", bytes((16 << 20) + is_full))
    assert (harness.send("b", b"more").ended is not None) == is_full
