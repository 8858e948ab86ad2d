"""Simulates one cluster for a day with one kind of fault. Consecutive seeds cycle through the kinds.

Every half hour clients work for some seconds under that fault, and all members must then reach the same state. The
clock jumps over the rest of the half hour. Logs, databases, terms, the processes that have not crashed and some watches
persist, so that the faults also hit state that accumulates and work that starts only after hours.
"""

from dataclasses import replace
from random import Random

from kvstore.guarantees.history import Violation
from tests.simulation.member import schedule
from tests.simulation.member.options import WORKLOADS, Options

PERIOD_S = 1_800
WATCH_STREAMS_KEPT = 3
FAULTS = {
    "crashes": {"crash_rate": 1.0},
    "power cuts during a write": {"torn_write_rate": 1.0},
    "power cuts of all members": {"blackout_rate": 0.5},
    "restarts": {"stop_rate": 0.7},
    "pauses": {"pause_rate": 1.0},
    "partitions": {"cut_rate": 1.0},
    "links cut in one direction": {"one_way_rate": 1.0},
    "lost messages": {"loss": 0.1, "exit_report_chance": 0.1},
    "duplicated and reordered messages": {"duplication": 0.1, "reorder": True},
    "slow disks": {"slow_disk_rate": 1.0},
    "disk errors": {"disk_error_rate": 0.5},
    "clocks of different speeds": {"clock_skew": 0.1},
    "transfers of leadership": {"transfer_rate": 1.0},
    "changes of membership": {"has_operator": True},
}
NO_FAULTS = {name: type(value)() for options in FAULTS.values() for name, value in options.items()}


class Soak(schedule.Schedule):
    periods = 24 * 3_600 // PERIOD_S

    def _run_phases(self):
        simulator = self.simulator
        for period in range(1, self.periods + 1):
            streams = [stream for stream in self.clients.streams if not stream.ended]
            for stream in streams[WATCH_STREAMS_KEPT:]:
                stream.close()
            self.clients.streams = streams[:WATCH_STREAMS_KEPT]
            self._run_faults()
            self._settle()
            self._check_nothing_is_left()
            self.counts["incidents"] += 1
            simulator.jump(period * PERIOD_S - simulator.now)
        self._settle()
        self._finish_watches()

    def _make_backup(self):
        """Does nothing, because a member that is restored from a backup may stop for the rest of the day."""

    def _check_nothing_is_left(self):
        """Checks that no member retains state for clients that have left. First waits up to a second for the members'
        internal writes to finish."""
        simulator, deadline = self.simulator, self.simulator.now + 1
        while simulator.now < deadline and any(
            each.driver.outbox.bytes_pending for each in self._current_members()
        ):
            simulator.run_until(simulator.now + 0.05)
        for member in self._current_members():
            machine, driver = member.machine, member.driver
            retained = {
                "leases": len(machine.lessor),
                "held revisions": len(machine.keyspace.pins),
                "reads": len(driver.reads.awaiting_round) + len(driver.reads.confirmed),
                "bytes of pending writes": driver.outbox.bytes_pending,
            }
            if any(retained.values()):
                raise Violation("leak", f"n{member.id} has {retained}")


def options_of(seed):
    drawn, fault = Options.draw(Random(seed)), list(FAULTS.values())[(seed - 1) % len(FAULTS)]
    every_workload = replace(drawn, members=3, workloads=WORKLOADS, sessions=len(WORKLOADS))
    # Without compactions, each comparison of states would read the history of the whole day.
    return replace(every_workload, compaction_s=0.2, check_every=100, **NO_FAULTS | fault)


def run_schedule(seed, on_trace=None):
    return schedule.run_schedule(seed, on_trace, options=options_of(seed), kind=Soak)
