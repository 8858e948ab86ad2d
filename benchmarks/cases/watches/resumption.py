"""Measures a member's CPU time when watches of single keys resume at scattered revisions.

Each host has a key. The hosts' keys are written at even intervals of a history of unrelated records, and once more at
its end. Then all hosts, which are already connected, request a watch in random order. Each watch starts after the first
write of its key, so it delivers one event. The measurement ends when all hosts have received their event.
"""

import random

from benchmarks.cases.watches.cost import Cost
from benchmarks.cases.watches.watchers import CONNECTS_IN_FLIGHT, Watcher, expected_events, running, verify
from benchmarks.cases.watches.writer import for_each, writer_for
from benchmarks.cases.workloads.usage import commit, single_member, wait_until_idle

UNRELATED_KEYS = [b"other/%02d" % number for number in range(50)]
"""The keys that each transaction of the history writes."""
WRITES_IN_FLIGHT = 16


async def run(bench, server, count, records):
    """Returns the Cost of resuming `count` watches on a new member with `records` unrelated records. Raises
    LoadFailed."""
    watchers = [Watcher(b"hosts/%05d" % number) for number in range(count)]
    async with single_member(bench, server) as member, writer_for([member.endpoint]) as writer:
        await for_each(_history(watchers, records), writer.put_atomically, WRITES_IN_FLIGHT)
        last_seen = {watcher: writer.revisions[watcher.key][0] for watcher in watchers}
        await for_each((watcher.key for watcher in watchers), writer.put, WRITES_IN_FLIGHT)
        await commit(member, 1)  # Storing the history must not count as a cost of the watches.
        expected = expected_events(watchers, writer, after=last_seen)
        random.Random(0).shuffle(watchers)
        with running(watchers):
            await for_each(watchers, lambda watcher: watcher.connect(member.endpoint), CONNECTS_IN_FLIGHT)
            await wait_until_idle(member.pid)
            with Cost(member.pid) as cost:
                for watcher in watchers:
                    watcher.watch(last_seen[watcher] + 1)
                await verify(expected)
    return cost


def _history(watchers, records):
    """Yields the keys of each transaction."""
    unrelated, count = records // len(UNRELATED_KEYS), len(watchers)
    for number, watcher in enumerate(watchers):
        yield [watcher.key]
        yield from [UNRELATED_KEYS] * ((number + 1) * unrelated // count - number * unrelated // count)
