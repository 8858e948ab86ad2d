"""Only a few calls hold a partial response at a time, and a call restarts when a snapshot replaces the state."""

from types import SimpleNamespace

from kvstore.member.api.long_calls import STARTED_MAX, LongCalls
from kvstore.transport.wire.client_memory import ClientMemory
from tests.support.fakes import FakeCall
from tests.support.fixtures.scheduler import SchedulerHarness, finished_jobs


class Calls(SchedulerHarness):
    def __init__(self):
        super().__init__()
        meter = SimpleNamespace(clock=lambda: self.now, response_bytes=0)
        self.machine = SimpleNamespace(
            meter=meter, keyspace=object(), scheduler=self.scheduler, memory_bytes=1 << 40
        )
        self.calls = LongCalls(
            self.machine, lambda call: call.client, unsent_bytes=lambda: 0, client_memory=ClientMemory()
        )
        self.unfinished = set()

    def call(self, client, name, steps):
        call = FakeCall()
        call.client = client

        def begin():
            self.unfinished.add(name)
            try:
                yield from self.job(name, steps)
            finally:
                self.unfinished.remove(name)

        self.calls.run(call, begin, self.done.append, lambda: self.done.append((name, "end")))
        return call


def test_few_calls_keep_a_partial_response_and_all_end_once():
    harness, done, peak = Calls(), [], 0
    names = [f"{number % 12}/{number}" for number in range(3 * STARTED_MAX)]
    for name in names:
        harness.call(name.split("/")[0], name, 50)
    while harness.due:
        done += harness.iterate()
        assert len({name.split("/")[0] for name in harness.unfinished}) == len(harness.unfinished)
        peak = max(peak, len(harness.unfinished))
    assert peak == STARTED_MAX
    assert sorted(finished_jobs(done)) == sorted(names)


def test_a_short_call_does_not_wait_for_a_free_slot():
    harness = Calls()
    for client in range(2 * STARTED_MAX):
        harness.call(client, client, 500)
    for _ in range(4 * STARTED_MAX):
        harness.next_slice()
    harness.call(0, "short", 1)
    assert "short" in [name for _ in range(2 * STARTED_MAX) for name in finished_jobs(harness.next_slice())]


def test_cancelled_calls_end_whether_they_run_or_wait():
    harness = Calls()
    calls = [harness.call("a", number, 9) for number in range(2_000)]
    for _ in range(3):
        harness.next_slice()
    for call in calls:
        call.cancelled = True
    assert sorted(finished_jobs(harness.finish())) == list(range(2_000))
    assert not harness.unfinished


def test_a_call_begins_again_when_the_state_was_replaced():
    harness = Calls()
    harness.call("a", "one", 3)
    harness.machine.keyspace = object()
    assert [step for _, step in harness.finish()] == [1, 2, 3, "end"]


def test_queued_reads_pause_while_their_client_does_not_read():
    harness, paused, calls, done = Calls(), [], [FakeCall() for _ in range(5)], []
    for number, call in enumerate(calls):
        call.client, call.when_room = "client", paused.append
        harness.calls.run_read(call, lambda number=number: harness.job(number, 50), done.append)
    for is_backlogged, expected in [(True, [0]), (False, [0, 1, 2, 3, 4])]:
        for call in calls:
            call.is_backlogged = is_backlogged
        while paused:
            paused.pop()()
        while harness.due:
            done += harness.iterate()
        assert sorted(name for name, step in done if step == 50) == expected
