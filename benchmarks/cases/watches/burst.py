"""Measures how long an event of an unrelated key waits behind a burst of writes to many watchers.

One member serves the watchers of a prefix, and one watcher of a lock's key. A client writes keys under the prefix, one
after the other, and then the lock's key. The watchers of the prefix do not read until the lock's event has arrived, so
that they cannot delay the measuring process. Their events fit into the buffers of their sockets.
"""

from typing import NamedTuple

from benchmarks.cases.watches.cost import Cost
from benchmarks.cases.watches.watchers import (
    Watcher,
    expected_events,
    running,
    start_all,
    verify,
    wait_for_events,
)
from benchmarks.cases.watches.writer import writer_for
from benchmarks.cases.workloads.usage import single_member, wait_until_idle

PREFIX, LOCK = b"services/", b"lock"
WRITES = 100


class Result(NamedTuple):
    """The measurements of one burst.

    Attributes:
        cpu_s: The member's CPU time from the acknowledgment of the unrelated put to its event. It is 0 if the event
            arrives first.
        delay_s: The time from sending the unrelated put to its event. Unlike `cpu_s`, it includes any work that the
            member does before the acknowledgment.
    """

    cpu_s: float
    delay_s: float


async def run(bench, server, count):
    """Runs one burst to `count` watchers on a new member. Raises LoadFailed."""
    crowd, unrelated = [Watcher(PREFIX, is_prefix=True) for _ in range(count)], Watcher(LOCK)
    watchers = [*crowd, unrelated]
    async with single_member(bench, server) as member, writer_for([member.endpoint]) as writer:
        with running(watchers):
            await start_all(watchers, [member.endpoint])
            for watcher in crowd:
                watcher.connection.pause_reading()
            await wait_until_idle(member.pid)
            with Cost(member.pid) as cost:
                at_event_s = []
                unrelated.on_events = lambda: at_event_s.append(cost.clock_s())
                for number in range(WRITES):
                    await writer.put(b"%s%03d" % (PREFIX, number))
                revision = await writer.put(LOCK)
                at_acknowledgment_s = cost.clock_s()
                await wait_for_events(expected_events([unrelated], writer))
                for watcher in crowd:
                    watcher.connection.resume_reading()
                await verify(expected_events(watchers, writer))
    cpu_s = max(0.0, at_event_s[0] - at_acknowledgment_s)
    return Result(cpu_s, unrelated.times_s[0] - writer.sent_s[revision])
