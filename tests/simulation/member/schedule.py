"""One schedule: members, clients and faults, all drawn from one seed.

1. Clients run while the nemesis injects faults.
2. All faults are healed, and all members run.
3. The clients end, and their leases expire.
4. All members must have the same state.
5. The checkers examine the history of what the clients saw.
"""

import logging
import os
import shutil
import tempfile
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from kvstore.guarantees import all_checkers
from kvstore.guarantees.history import History, Violation
from kvstore.member.replication import log_trimming, member_delays, slow_leader
from kvstore.member.state import lessor, machine
from kvstore.member.state.mvcc import compaction
from kvstore.member.state.storage import range_cache
from kvstore.pb.etcdserverpb_pb2 import RangeRequest
from tests.simulation.checkers.replica_state import database_state, differences
from tests.simulation.member.clients import Clients
from tests.simulation.member.member import SimulatedMember
from tests.simulation.member.nemesis import Nemesis
from tests.simulation.member.network import Network
from tests.simulation.member.operator import Operator
from tests.simulation.member.options import Options
from tests.simulation.member.recorder import Recorder
from tests.simulation.member.rpc import SimulatedServers
from tests.simulation.raft.simulator import Simulator, Trace, outcome_of

# Long enough for an election, for the timeouts of clients, and for proposals that are sent again.
HEAL_S = 2.6
LEASES_EXPIRE_S = 4.3  # longer than every TTL and leases.SLACK_S
CATCH_UP_S = 20.0
DOWNTIME_S = 1.0  # how long that member is down
REJOIN_S = 10.0  # the time that a restarted member gets to catch up, in addition to the snapshot transfer
MEMORY_DIRECTORY = "/dev/shm"

logging.getLogger("kvstore").addHandler(logging.NullHandler())  # the trace of the simulator replaces the log


class Schedule:
    """Assembles the components of a run, and executes its phases."""

    def __init__(self, seed, directory, *, on_trace=None, options=None):
        """`directory` holds the members' files. `on_trace` is called with each line of the trace. If `options` is None,
        the options are drawn from the seed."""
        self.seed = seed
        self.simulator = Simulator(seed, on_trace)
        self.options = options or Options.draw(self.simulator.random)
        self.history = History()
        self.network = Network(self.simulator, self.options)
        self.recorder = Recorder(self.simulator, self.history, check_every=self.options.check_every)
        self._directory = directory
        self.members = {}
        for member_id in range(1, self.options.members + 1):
            self._add_member(member_id)
        self.servers = SimulatedServers(self.simulator, self.members, self.options.members)
        self.clients = Clients(self.simulator, self.options, self.servers, self.history)
        self.nemesis = Nemesis(self.simulator, self.options, self.network, self.members)
        self.operator = Operator(self.simulator, self, self.servers, seed)
        self._backup = None
        self._is_healed = False
        self.counts = self.nemesis.counts

    def _add_member(self, member_id, *, joins=False):
        directory = os.path.join(self._directory, f"n{member_id}")
        member = SimulatedMember(
            self.simulator, self.options, self.network, self.recorder, member_id, directory, joins=joins
        )
        member.on_stopped = self._restart_later
        self.members[member_id] = member
        self.history.clock_rate_max = max(self.history.clock_rate_max, member.clock_rate)
        return member

    def run(self):
        """Runs the schedule. Raises any exception of a member or a checker, usually Violation."""
        self.simulator.trace(f"seed {self.seed}: {self.options}")
        with self._small_limits():
            try:
                for member in self.members.values():
                    member.start()
                self._run_phases()
            finally:
                for member in self.members.values():
                    member.crash()
        self.check()

    def _run_phases(self):
        self._run_faults()
        if self.options.has_catch_up_phase:
            self._check_catching_up()
        self._settle()
        self._finish_watches()
        if self._backup is not None:
            self._restore_backup(*self._backup)

    def _run_faults(self):
        """Starts clients and faults, and heals the faults after `duration_s`."""
        self._is_healed = self.network.is_healed = False
        self.clients.start()
        if self.options.has_operator:
            self.operator.start()
        self.nemesis.start()
        self.simulator.run_until(self.simulator.now + self.options.duration_s)
        self._heal()

    def check(self):
        """Runs the checkers on the history, and counts what was done. Raises Violation."""
        history = self.history
        self.counts |= all_checkers.check(history)
        self.counts |= {
            "simulated_s": int(self.simulator.now),
            "steps": self.simulator.events,
            "revisions": len(history.log),
            "watches": len(history.watches),
            "renewals": len(history.renewals),
            "unknown": sum(1 for each in history.operations if each.is_unknown),
            "compactions": len(history.compactions),
            "elections": self.recorder.elections,
            "hand_overs": self.recorder.hand_overs,
            "snapshots": self.recorder.snapshots_installed.total(),
            "starts": sum(member.starts for member in self.members.values()),
            "entries_compared": self.recorder.entries_compared,
            "states_compared": self.recorder.states_compared,
            "members_added": self.operator.added,
            "members_removed": self.operator.removed,
        }

    @contextmanager
    def _small_limits(self):
        """Lowers limits of the members that only large amounts of data would reach."""
        options = self.options
        limits = [
            (lessor, "STEP_MIN_S", options.checkpoint_step_s),
            (log_trimming, "STANDSTILL_S", options.standstill_s),
            (compaction, "DROPS_PER_MEMTABLE", options.removals_per_memtable),
            (machine, "SEAL_RECORDS", options.memtable_records_max),
            (range_cache, "RANGE_KEYS_MIN", 2),
        ]
        if options.hands_over_often:
            limits += [
                (member_delays, "IDLE_INTERVAL_S", 0.1),
                (member_delays, "LAG_SAMPLES", 3),
                (slow_leader, "SLOW_INTERVALS", 2),
                (slow_leader, "PAUSE_S", 0.3),
                (slow_leader, "REMEMBERED_S", 1.0),
            ]
        with ExitStack() as stack:
            for limit in limits:
                stack.enter_context(patch.object(*limit))
            yield

    def _restart_later(self, member):
        """Called whenever a member has stopped, whatever the reason."""
        delay = self.simulator.random.uniform(0.02, self.options.down_s)
        self.simulator.schedule(delay, lambda: self._restart(member))

    def _restart(self, member):
        """Restarts a member. During the fault phase, removed members are restarted too, and must learn of their removal
        again."""
        if (
            member.process is None
            and not (member.was_removed and self._is_healed)
            and not member.disk_restored
        ):
            member.was_removed = False
            member.start()

    # After the faults

    def _heal(self):
        self.simulator.trace("all faults are healed")
        self._is_healed = self.network.is_healed = True
        self.network.cut = set()
        self.network.wrong_urls = set()
        self.nemesis.stop()
        self.operator.stop()
        if self.options.has_operator:
            self._make_backup()
        for member in self.members.values():
            member.slow_disk_until = 0.0
            member.disk.fail_at.clear()
            member.disk.crash_at = None
            if member.process is not None:
                member.process.paused_until = 0.0
            elif not member.was_removed:
                member.start()

    def _check_catching_up(self):
        """Stops a follower while clients write, and restarts it. Although the clients keep writing, the follower must
        catch up in time, with at most one snapshot."""
        simulator, options = self.simulator, self.options
        simulator.run_until(simulator.now + HEAL_S)
        current = self._current_members()
        followers = [
            member for member in current if member.process is not None and not member.driver.is_leader
        ]
        if len(current) < 3 or len(followers) != len(current) - 1:
            return
        follower = followers[0]
        restart, follower.on_stopped = follower.on_stopped, lambda member: None
        follower.stop()
        follower.on_stopped = restart
        self._run_with_flushes(DOWNTIME_S)
        snapshots_before = self.recorder.snapshots_installed[follower.id]
        follower.start()
        self._run_with_flushes(0.5)
        if options.leader_changes:
            for member in current:
                member.driver.transfer_to_longest_log()  # has an effect only on the leader
        bytes_max = max(os.path.getsize(member.machine.database.path) for member in current)
        deadline = simulator.now + bytes_max / options.snapshot_bytes_per_s + REJOIN_S
        target = 0
        while follower.machine.applied_index < target or not target:
            if simulator.now > deadline:
                text = f"n{follower.id} has applied {follower.machine.applied_index} of {target} since it came back"
                raise Violation("progress", text)
            target = self.recorder.last_applied
            self._run_with_flushes(0.2)
        snapshot_count = self.recorder.snapshots_installed[follower.id] - snapshots_before
        if snapshot_count > 1:
            raise Violation("progress", f"n{follower.id} needed {snapshot_count} snapshots")
        self.counts["came_back"] = 1

    def _run_with_flushes(self, seconds):
        """Runs the simulation while all members flush frequently, so that they can trim their logs."""
        until = self.simulator.now + seconds
        while self.simulator.now < until:
            for member in self.members.values():
                if member.process is not None:
                    member.machine.flushes.store_soon()
            self.simulator.run_until(min(until, self.simulator.now + 0.05))

    def _settle(self):
        """Stops the clients, lets the leases expire, and waits until all members have the same state."""
        simulator = self.simulator
        self.clients.is_stopping = True
        simulator.run_until(simulator.now + HEAL_S)
        if self.clients.running:
            # A member responds only once it has its snapshot, which a slow link can delay for longer than HEAL_S.
            simulator.run_until(max(simulator.now, self.recorder.transfers_end_at + HEAL_S))
        if self.clients.running:
            text = f"{self.clients.running} clients still wait for a response after all faults were healed"
            raise Violation("progress", text)
        for stream in self.clients.streams:
            stream.read_fast()
        self.history.healthy_since_s = simulator.now
        simulator.run_until(simulator.now + LEASES_EXPIRE_S)
        self._check_equal_state()

    def _finish_watches(self):
        """Waits until open watches have all events."""
        simulator = self.simulator
        deadline = simulator.now + CATCH_UP_S
        while simulator.now < deadline and (
            any(stream.is_behind for stream in self.clients.streams)
            or any(member.machine.hub.behind_count for member in self._current_members())
        ):
            simulator.run_until(simulator.now + 0.2)
        self.history.ended_s = simulator.now
        for stream in self.clients.streams:
            stream.mark_complete()

    def _check_equal_state(self):
        bytes_max = max(os.path.getsize(member.machine.database.path) for member in self._current_members())
        deadline = self.simulator.now + CATCH_UP_S + bytes_max / self.options.snapshot_bytes_per_s
        while not self._has_caught_up():
            if self.simulator.now > deadline:
                state = [f"n{m.id} {m.machine.applied_index}" for m in self._current_members()]
                raise Violation("progress", f"applied {state} of {self.recorder.last_applied}")
            self.simulator.run_until(self.simulator.now + 0.2)
        for member in self._current_members():
            member.machine.flush()
        first, *others = self._current_members()
        records = database_state(first.machine)
        for member in others:
            other_records = database_state(member.machine)
            if other_records != records:
                text = "; ".join(differences(other_records, records))
                raise Violation("equality", f"the databases of n{member.id} and n{first.id} differ: {text}")
        for member in self._current_members():
            self.recorder.compare_state(member.id, member.machine)

    def _has_caught_up(self):
        """Whether all members have applied and stored every entry, and removed everything that was compacted."""
        return all(
            member.process is not None
            and member.machine.applied_index == self.recorder.last_applied
            and member.machine.durable_index == self.recorder.last_applied
            and member.machine.compactor.removed_revision >= member.machine.compact_revision
            and not member.machine.storage.write_buffer.record_count
            for member in self._current_members()
        )

    def _current_members(self):
        """Returns the members that the cluster has not removed."""
        removed = {each for member in self.members.values() for each in member.machine.cluster.removed}
        return [member for member in self.members.values() if member.id not in removed]

    # Membership changes, for the operator

    def member_list(self):
        running = [m for m in self.members.values() if m.process is not None and not m.was_removed]
        return (
            max(running, key=lambda each: each.machine.applied_index).machine.cluster.members
            if running
            else {}
        )

    def join(self, member_id):
        record = self.member_list().get(member_id)
        if record is None or record.member.name or member_id in self.members or self._is_healed:
            return
        member = self._add_member(member_id, joins=True)
        self.simulator.trace(f"n{member_id} joins")
        member.start()

    def set_url(self, member_id, *, is_right):
        if is_right or self._is_healed:
            self.network.wrong_urls.discard(member_id)
        else:
            self.network.wrong_urls.add(member_id)

    # A member whose disks are restored from a backup

    def _make_backup(self):
        """Copies the disks of a member that is down."""
        down = [
            member for member in self.members.values() if member.process is None and not member.was_removed
        ]
        if down:
            copy = os.path.join(self._directory, "copy")
            shutil.copytree(down[0].directory, copy)
            self._backup = (down[0], down[0].disk.copy(), copy)

    def _restore_backup(self, member, disk, copy):
        """Restarts a member on a backup of its disks. The member must catch up or stop with an explanation, and the
        other members must keep serving requests."""
        current = self._current_members()
        if member not in current or len(current) < 3 or member.process is None:
            return
        voters = set(member.driver.node.conf.voters)
        if 2 * len(voters - {member.id}) <= len(voters):
            return  # the other members have no quorum
        member.disk_restored = True
        member.stop()
        shutil.rmtree(member.directory)
        shutil.copytree(copy, member.directory)
        member.disk = disk
        self.simulator.trace(f"the disks of n{member.id} are restored from a backup")
        member.start()
        if member.process is not None and member.driver.node.conf.voters == (member.id,):
            return  # the backup is of a single-member cluster, so the member cannot learn that others joined
        self.simulator.run_until(self.simulator.now + CATCH_UP_S / 4)
        has_stopped = member.process is None and "is an older copy" in member.failures[-1]
        if not has_stopped and member.machine.applied_index < self.recorder.last_applied:
            text = f"n{member.id}, restored from a backup, neither stops nor catches up"
            raise Violation("progress", text)
        self.counts["disks_put_back"] = 1
        replies = []
        other = next(each for each in current if each is not member)
        request = RangeRequest(key=b"k").SerializeToString()
        self.servers.unary(other.id, "/etcdserverpb.KV/Range", request, replies.append)
        self.simulator.run_until(self.simulator.now + HEAL_S)
        if [reply.error for reply in replies] != [""]:
            raise Violation("progress", f"n{other.id} answers {replies} after n{member.id} has stopped")


def run_schedule(seed, on_trace=None, *, options=None, histories=None, kind=Schedule):
    """Runs the schedule of a seed, and returns its Outcome. The run is traced only if `on_trace` is given, which
    receives each line. If `histories` is a list, the run's history is appended to it."""
    trace = Trace(on_trace)
    parent = MEMORY_DIRECTORY if os.path.isdir(MEMORY_DIRECTORY) else None
    with tempfile.TemporaryDirectory(prefix="whole-", dir=parent, ignore_cleanup_errors=True) as directory:
        schedule = kind(seed, directory, on_trace=trace if on_trace else None, options=options)
        outcome = outcome_of(seed, schedule, trace)
    if histories is not None:
        histories.append(schedule.history)
    return outcome
