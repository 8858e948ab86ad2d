"""Connections share the event loop's time: how much each may read in one iteration, and when it writes."""

from functools import partial
from itertools import count

import pytest

from kvstore.shared.scheduler import SLICE_S, TimeSlice
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.protocol import (
    BEHIND_ITERATIONS,
    CLOSE_S,
    ReadQueue,
    WriteScheduler,
)
from tests.support.fixtures.wire_protocol import START, sides
from tests.unit.wire.fake_loop import FakeLoop
from tests.unit.wire.peer import HOLD

__all__ = ["sides"]


def test_each_iteration_has_a_limit_and_new_connections_go_first():
    """Each step takes 0.6 of a time slice, so two steps exhaust the slice."""
    loop, done = FakeLoop(), []
    queue = ReadQueue(loop, TimeSlice(SLICE_S, count(0, 0.6 * SLICE_S).__next__, loop.call_soon))

    def work(name, times):
        def step():
            nonlocal times
            times -= 1
            done.append(name)
            queue.begin(1, 0.0)
            queue.time.spend()
            if times:
                queue.add(step)

        return step

    for name in "ab":
        queue.add(work(name, 3))
    loop.iterate()
    assert done == ["a", "b"]
    for name in "xyz":
        queue.add(work(name, 1), is_new=True)
    done.clear()
    loop.iterate()
    assert done == ["x", "y", "a"], "busy connections are not starved"
    loop.iterate()
    assert done[3:] == ["z", "b"]
    while loop.waiting:
        loop.iterate()
    assert sorted(done) == ["a", "a", "b", "b", "x", "y", "z"]
    assert queue.time.left > 0


def test_input_of_many_connections_is_handled_late_and_in_order(sides):
    first = sides(greet=True, clock=count(0, SLICE_S / 10).__next__)
    connections = [first, *[sides(greet=True, after=first) for _ in range(30)]]
    messages = [b"%d" % number for number in range(Limits().slice_frames // 2)]
    for side in connections:
        requests = [side.request(2 * number + 1, HOLD, message) for number, message in enumerate(messages)]
        half = len(requests) // 2
        side.receive(b"".join(requests[:half]))
        side.receive(b"".join(requests[half:]))
    deferred = [side for side in connections if side.protocol._deferred_input]
    assert deferred and not deferred[-1].service.held, "some connections must be deferred"
    new_side = sides(after=first)
    new_side.receive(START + new_side.request(1, HOLD, b"new"))
    deferred[0].transport.close()
    first.loop.run(1.0)
    for side in (*connections, new_side):
        received = [data for _, data in side.service.held]
        if side is not deferred[0]:
            assert received == ([b"new"] if side is new_side else messages)
        else:
            assert received == messages[: len(received)]


def test_writes_in_the_next_iteration_or_on_request():
    loop, written = FakeLoop(), []
    write_scheduler = WriteScheduler(loop)
    for name in "ab":
        write_scheduler.add(lambda name=name: written.append(name))
    assert written == []
    loop.iterate()
    assert written == ["a", "b"]
    write_scheduler.add(lambda: written.append("c"))
    write_scheduler.run()
    loop.iterate()
    assert written == ["a", "b", "c"]


@pytest.mark.parametrize("queue_class", [ReadQueue, WriteScheduler])
def test_an_exception_of_one_connection_does_not_stop_the_others(queue_class):
    loop, done = FakeLoop(), []
    queue = queue_class(loop)
    queue.add(lambda: done.append(1 // 0))
    queue.add(lambda: done.append(1))
    loop.iterate()
    assert done == [1]
    assert [type(problem["exception"]) for problem in loop.problems] == [ZeroDivisionError]


def test_busy_connections_wait_while_the_server_is_behind():
    loop, done, behind = FakeLoop(), [], [True]
    queue = ReadQueue(loop, TimeSlice(SLICE_S, float, loop.call_soon), is_behind=lambda: behind[0])
    for name in "abcd":
        queue.add(partial(done.append, name))
    for name in "xy":
        queue.add(partial(done.append, name), is_new=True)
    loop.iterate()
    assert done == ["x", "y"]
    for _ in range(BEHIND_ITERATIONS):
        loop.iterate()
    assert done == ["x", "y", "a"]
    behind[0] = False
    loop.iterate()
    assert done[3:] == ["b", "c", "d"]


def test_connections_that_end_together_are_closed_in_several_iterations(sides):
    first = sides(greet=True, clock=lambda: 0.0)
    connections = [sides(greet=True, after=first) for _ in range(round(2.5 * SLICE_S / CLOSE_S))]
    deferred = [side for side in connections if side.protocol.eof_received()]
    assert len(deferred) == pytest.approx(1.5 * SLICE_S / CLOSE_S, abs=1)
    first.loop.iterate()
    assert 0 < sum(side.transport.is_closing() for side in deferred) < len(deferred)
    first.loop.iterate()
    assert all(side.transport.is_closing() for side in deferred)
