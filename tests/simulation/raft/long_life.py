"""Simulates one cluster for months: periods of faults, called incidents, alternate with idle hours that are skipped.

An incident injects the faults of Schedule, and then checks that the cluster recovers. When only ticks and heartbeats
have occurred for two election timeouts, the clock jumps to the next incident. Nodes cannot notice the jump, because
they only count ticks. Terms, logs, snapshots and configurations persist from one incident to the next.
"""

from raft.invariants import InvariantViolated
from tests.simulation.raft import schedule
from tests.simulation.raft.cluster import ELECTION_TICKS
from tests.simulation.raft.schedule import LIVENESS_TICKS, Schedule

TICKS_PER_HOUR = 36_000  # a tick of a real member lasts 0.1 s
QUIET_HOURS = (1.0, 168.0)  # the minimum and maximum time between two incidents
LIFE_DAYS = 91.3125  # a quarter of a year


class LongLife(Schedule):
    """A Schedule whose faults come in incidents."""

    def __init__(self, seed, *, events, on_trace=None):
        """`events` is the maximum number of events in one incident."""
        super().__init__(seed, events=events, on_trace=on_trace)
        self.incidents = 0
        self._is_quiet = False

    def run(self):
        """Runs all incidents. Raises InvariantViolated."""
        self._start_nodes()
        while self.simulator.now < LIFE_DAYS * 24 * TICKS_PER_HOUR:
            self._is_quiet = self.cluster.is_healed = False
            self.incidents += 1
            end = self.events + self.random.randint(1, self.fault_events)
            while self.events < end:
                self.simulator.run_next()
            self._heal()
            self._check_progress()
            self._is_quiet = True
            self._wait_until_quiet()
            self.simulator.jump(self.random.uniform(*QUIET_HOURS) * TICKS_PER_HOUR)
        if self._backup is not None:
            self._restore_backup(*self._backup)

    def _step(self):
        if self._is_quiet:
            self._schedule_step()
        else:
            super()._step()

    def _wait_until_quiet(self):
        """Returns when no node has changed for two election timeouts."""
        simulator, before, unchanged = self.simulator, self._state(), 0
        deadline = simulator.now + LIVENESS_TICKS
        while unchanged < 4:
            if simulator.now > deadline:
                raise InvariantViolated(f"the cluster does not become idle: {before}")
            simulator.run_until(simulator.now + ELECTION_TICKS / 2)
            state = self._state()
            unchanged, before = (unchanged + 1 if state == before else 0), state

    def _state(self):
        """Returns the state of each running node, which must not change in an idle cluster."""
        states = []
        for node in self.cluster.nodes.values():
            if (raft := node.raw) is not None:
                log = raft.log
                states.append((raft.role, raft.term, log.last_index, log.durable, log.committed, log.applied))
        return states


def run_schedule(seed, on_trace=None, *, events=400):
    return schedule.run_schedule(seed, on_trace, events=events, kind=LongLife)
