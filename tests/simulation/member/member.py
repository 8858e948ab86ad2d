"""A simulated member: the real components of a member, assembled by kvstore/member/assembly.py.

The disk, the storage process, the peer transport, the clock and the event loop are simulated. The writer of the
write-ahead log has no thread; its writes finish after a delay.
"""

import contextlib
import os
import shutil
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random

from kvstore.member.assembly import Clock, assemble
from kvstore.member.commands import FEATURE_VERSION, Kind
from kvstore.member.replication.driver import DriverOptions
from kvstore.member.replication.proposals import first_number
from kvstore.member.replication.recovery import OlderDataDirectory, decode_conf, recover, write_first_entry
from kvstore.member.settings.config import load
from kvstore.member.settings.flags import PROGRESS_FLAG
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.snapshot import read_conf
from kvstore.member.wal.log import Wal, WalError, WalFailed, WalMetadata
from kvstore.member.wal.writer import WalWriter
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import MemberRecord
from kvstore.shared.scheduler import Budget, Scheduler
from kvstore.transport.wire.call_metrics import CallMetrics
from raft import InstallSnapshot, Role, SnapshotMeta
from raft.membership import EMPTY_CONF, initial
from tests.simulation.member.delayed_log import DelayedLog
from tests.simulation.member.network import PeerTransport
from tests.simulation.member.process import Process, raise_
from tests.simulation.member.storage import SimulatedStorage
from tests.unit.wal.simulated_disk import PowerCut, SimulatedDisk

HEARTBEAT_S = 0.05
ELECTION_S = 0.5
TURN_MAX_S = 0.001
COMPARE_EVERY_S = 0.5  # the interval between comparisons of the members' states
HASH_S = 0.05  # the time that hashing a password takes
CLOCK_OFFSET_S = 1e5
WAL = "/wal"
CLUSTER_ID = 0xC0FFEE
# How long the other members accept the messages of a removed member before they tell it that it was removed.
REMOVED_GRACE_S = 2.0


def config_of(name):
    """Returns a member's configuration, parsed from command-line flags."""
    flags = [
        *("--name", name),
        *("--heartbeat-interval", str(int(HEARTBEAT_S * 1000))),
        *("--election-timeout", str(int(ELECTION_S * 1000))),
        *(f"--{PROGRESS_FLAG}", "300ms"),
    ]
    return load(flags, {})


class SimulatedMember:
    """A member that outlives its crashes. Each start creates a new Process and new components, while the disk and the
    data directory persist."""

    learners_max = 1

    def __init__(self, simulator, options, network, recorder, member_id, directory, *, joins=False):
        """With `joins`, the member is added to a running cluster and starts with an empty log."""
        self.simulator = simulator
        self.options = options
        self.network = network
        self.recorder = recorder
        self.id = member_id
        self.directory = directory
        self.joins = joins
        self.was_removed = False  # the member has learned of its removal
        # Whether the member runs on a backup of its disks, and is not restarted automatically.
        self.disk_restored = False
        self._removed_at = {}  # removed member -> when this process learned of it
        self.random = Random(simulator.random.getrandbits(64))
        self.clock_rate = self.random.uniform(1 - options.clock_skew, 1 + options.clock_skew)
        self.disk = SimulatedDisk()
        self.process = None
        self.slow_disk_until = 0.0
        self.starts = 0
        self.failures = []
        self.on_process_end = []  # called once, when the current process ends
        self.on_stopped = lambda member: None
        network.peers[member_id] = self
        os.makedirs(directory)
        os.mkdir(self._snapshot_directory)

    @property
    def _snapshot_directory(self):
        return os.path.join(self.directory, "snap")

    @property
    def data_id(self):
        return self.id % (1 << 32) + 1000

    # Starting

    def start(self):
        """Starts a process. If the disk fails meanwhile, the member loses power, and is started again later."""
        assert self.process is None, f"n{self.id} is already running"
        try:
            self._start()
        except (WalFailed, PowerCut, OlderDataDirectory) as problem:
            self.failures.append(str(problem))
            self.simulator.trace(f"n{self.id} does not start: {problem}")
            self._power_off()
            self.on_stopped(self)

    def _start(self):
        process = self._new_process()
        self.machine = self._new_machine(process)
        self._run(process, *recover(WAL, self.disk, self.machine, segment_bytes=self.options.segment_bytes))

    def _new_process(self):
        process = Process(
            self.simulator,
            f"n{self.id}",
            clock_rate=self.clock_rate,
            clock_offset=self.random.uniform(0, CLOCK_OFFSET_S),
        )
        self.starts += 1
        self.disk.fsync_broken = False
        for name in os.listdir(self._snapshot_directory):
            os.unlink(os.path.join(self._snapshot_directory, name))
        segment_bytes = self.options.segment_bytes
        if not Wal.exists(WAL, self.disk):
            metadata = WalMetadata(CLUSTER_ID, self.id, self.data_id, 0)
            conf = EMPTY_CONF if self.joins else initial(tuple(range(1, self.options.members + 1)))
            Wal.create(WAL, metadata, conf, self.disk, segment_bytes).close()
        self.storage = SimulatedStorage(
            schedule_commit=lambda call: process.schedule(self._storage_delay(), call), random=self.random
        )
        self.driver = None
        return process

    def _new_machine(self, process):
        options = self.options
        budget = Budget(options.step_items, options.bulk_items, 50 * options.step_items, options.slice_steps)
        # This clock advances with each reading, so a time slice is a number of steps.
        scheduler = Scheduler(partial(self._call_soon, process), budget, count(0.0).__next__)
        machine = StateMachine(
            self.directory,
            sync=False,
            on_failure=self._fail,
            now=process.now,
            call_later=process.call_later,
            opener=self.storage.open,
            memory_bytes=options.memory_bytes,
            scheduler=scheduler,
        )
        machine.meter.clock = count(0.0).__next__
        return machine

    def _call_soon(self, process, call):
        process.schedule(self.random.uniform(0, TURN_MAX_S), call)

    def _run(self, process, wal, start):
        """Creates all parts, as kvstore/member/server/member.py does."""
        if start.founders:
            records = [
                MemberRecord(member=Member(ID=node, name=f"n{node}", peerURLs=[f"http://n{node}:2380"]))
                for node in start.founders
            ]
            start = write_first_entry(wal, start, records)
        self.process = process
        process.on_power_cut = self._power_cut
        process.on_old_data_directory = self._fail
        self._removed_at = {}

        def post(call, argument):
            process.schedule(0.0, lambda: call(argument))

        self._wal_writer = WalWriter(
            wal,
            post=post,
            on_persisted=lambda number: self.driver.persisted(number),
            on_failure=self._fail,
            threaded=False,
            direct=self.options.direct_writes,
            clock=process.now,
        )
        # The path of the snapshot that was passed to Raft, until it is installed.
        self._received_snapshot = ""
        self._is_installing = False
        self._opened_snapshot = None  # an opened snapshot that the state machine has not switched to yet
        self._transport = PeerTransport(self.network, self.id, process)
        self.parts = assemble(
            replace(
                config_of(f"n{self.id}"),
                strict_reconfig_check=self.options.strict_reconfig,
                max_learners=self.learners_max,
                max_expiry_hold_s=self.options.max_expiry_hold_s,
            ),
            DriverOptions(
                request_timeout_s=self.options.request_timeout_s,
                election_timeout_s=ELECTION_S,
                trim_commands=self.options.trim_commands,
                tail_commands=self.options.tail_commands,
                memory_bytes=self.options.memory_bytes,
                mark_commands=5,  # low, so that the log is trimmed although little is written
            ),
            start,
            clock=Clock(
                now=process.now,
                precise=process.now,
                wall_s=lambda: self.simulator.now,
                call_soon=partial(self._call_soon, process),
                call_later=process.call_later,
                scheduled_s=lambda: (0.0, 0.0),
            ),
            random=self.random,
            # A separate generator leaves the schedule's random numbers alone.
            first_number=first_number(Random(self.simulator.now)),
            machine=self.machine,
            log=DelayedLog(self._wal_writer, process, delay=self._disk_delay),
            peers=self._transport,
            snapshots=self,
            call_metrics=CallMetrics(),
            defragment=lambda done: done(None),  # the simulation never rewrites the file
            background=lambda work, done: process.schedule(HASH_S, lambda: done(work())),
            tokens=None,
            expiries=lambda: (),
            report=self._fail_test,
            fail=raise_,
            on_different=self._on_different,
            on_confirmed=lambda index: self.driver.machine.database.confirm_copy(index),
        )
        self.parts.comparison.every_s, self.parts.comparison._due = COMPARE_EVERY_S, 0.0
        self.driver = self.parts.driver
        self.driver.machine = self.recorder.wrap(self.id, self.machine)
        if self.simulator.is_traced:
            self.driver.node.trace = self.simulator.trace
        self.driver.outbox.batch_bytes_max = self.options.batch_bytes
        self.driver.on_role.append(self._role_changed)
        self._was_leader = False
        self._published = False
        self.lease_manager, self.watches = self.parts.lease_manager, self.parts.watches
        self.watches.fragment_bytes = self.options.fragment_bytes
        self.methods = self.parts.methods({})
        self.parts.begin()
        self._schedule_tick()
        self.simulator.trace(
            f"n{self.id} starts: incarnation {start.incarnation}, applied {start.applied}, "
            f"log {start.base.index}..{self.driver.node.last_index}"
        )

    def _schedule_tick(self):
        interval = HEARTBEAT_S * self.random.uniform(0.95, 1.05)
        due = self.process.now() + interval
        self.process.call_later(interval, lambda: self._tick(due))

    def _tick(self, due):
        self._schedule_tick()
        self.parts.tick(max(0.0, self.process.now() - due))
        self._publish()
        for member_id in self.machine.cluster.removed:
            self._removed_at.setdefault(member_id, self.simulator.now)
        if self.id in self._removed_at:
            self.on_removed()

    def _publish(self):
        if self._published or not self.driver.leader_id:
            return
        self._published = True
        record = MemberRecord(
            member=Member(ID=self.id, name=f"n{self.id}", clientURLs=[f"http://n{self.id}:{self.starts}"]),
            data_id=self.data_id,
            level=FEATURE_VERSION,
        )
        self.driver.enqueue(Kind.MEMBER_PUBLISH, record.SerializeToString(), self._on_published)

    def _on_published(self, outcome):
        if isinstance(outcome, Exception):
            self._published = False

    def _role_changed(self, role, leader_id):
        if role == Role.LEADER and not self._was_leader:
            self.recorder.leader_elected()
        self._was_leader = role == Role.LEADER

    def _on_different(self, quorum):
        self._fail_test(AssertionError("its state differs from the others'"))

    def _fail_test(self, problem):
        raise AssertionError(f"n{self.id}: a waiter failed: {problem!r}") from problem

    # Delays

    def _disk_delay(self):
        if self.network.is_healed:
            return self.random.uniform(0.0001, 0.002)
        slow = 10 if self.simulator.now < self.slow_disk_until else 1
        return self.random.uniform(0.0001, self.options.disk_delay_s) * slow

    def _storage_delay(self):
        return self.random.uniform(0.0005, 0.002 if self.network.is_healed else self.options.storage_delay_s)

    # From the network

    def rejects(self, sender):
        """Returns whether this member rejects messages from the sender, because the cluster has removed it."""
        removed_at = self._removed_at.get(sender)
        return removed_at is not None and self.simulator.now > removed_at + REMOVED_GRACE_S

    def on_removed(self):
        """Called when the member learns of its removal. Transfers leadership and stops the process, as
        kvstore/member/server does."""
        if self.was_removed or self.process is None:
            return
        self.was_removed = True
        self.simulator.trace(f"n{self.id} has learned that it was removed, and stops")
        self.driver.transfer_to_longest_log()
        self.process.schedule(0.1, self.stop)

    # Snapshots, in place of kvstore/member/replication/snapshots.py

    def send(self, message, done):
        self.process.schedule(self.random.uniform(0.001, 0.05), lambda: self._make_snapshot(message, done))

    def _make_snapshot(self, message, done):
        process, to = self.process, message.to
        path = os.path.join(self._snapshot_directory, f"out-{self.simulator.next_order()}.db")
        index, term, _ = self.machine.database.snapshot_to(path)
        conf = decode_conf(read_conf(path))
        snapshot = InstallSnapshot(self.id, to, message.term, SnapshotMeta(index, term, conf))
        self.simulator.trace(f"n{self.id} sends n{to} a snapshot of {index}@{term}")
        self.recorder.snapshots_sent += 1
        lost = not self.network.is_healed and self.random.random() < self.options.loss

        def arrive():
            ok = index > 0 and not lost and self.network.is_connected(self.id, to)
            if ok:
                self.network.peers[to]._receive_snapshot(snapshot, path)
            os.unlink(path)
            process.schedule(0.001, lambda: done(ok))

        duration = os.path.getsize(path) / self.options.snapshot_bytes_per_s
        self.recorder.transfers_end_at = max(self.recorder.transfers_end_at, self.simulator.now + duration)
        process.schedule(duration + self.random.uniform(0.01, 0.1), arrive)

    def _receive_snapshot(self, message, path):
        process = self.process
        copy = os.path.join(self._snapshot_directory, f"in-{self.simulator.next_order()}.db")
        shutil.copyfile(path, copy)

        def received():
            if self._received_snapshot:
                process.schedule(0.01, received)  # Raft gets one snapshot at a time
                return
            self._received_snapshot = copy
            self._is_installing = False
            if not self.driver.received_snapshot(message.meta):
                self._received_snapshot = ""
                process.schedule(0.05, received)
                return
            if not self._is_installing:
                self._received_snapshot = ""

        process.schedule(0.0, received)

    def install(self, meta, done):
        process = self.process
        self._is_installing = True
        self.simulator.trace(f"n{self.id} installs a snapshot of {meta}")

        def switch(snapshot):
            self.machine.switch_to(snapshot)()
            self._opened_snapshot = None
            self._received_snapshot = ""
            self.recorder.installed(self.id, self.machine, meta)
            done()

        def replace_file():
            self._opened_snapshot = snapshot = self.machine.database.open_snapshot(self._received_snapshot)
            process.schedule(self._storage_delay(), lambda: switch(snapshot))

        process.schedule(self._storage_delay(), replace_file)

    # Crashing and stopping

    def _fail(self, problem):
        """Called when the log or the storage has failed: the process must not acknowledge anything else."""
        self.failures.append(str(problem))
        self.simulator.trace(f"n{self.id} fails: {problem}")
        self.crash()

    def crash(self):
        """Cuts the member's power. In half of the cases, this happens during a write to the log."""
        if self.process is None:
            return
        self._end_process()
        if self.random.random() < 0.5:
            self.disk.crash_at = self.disk.steps + self.random.randint(1, 3)
            with contextlib.suppress(PowerCut, WalError):
                self._wal_writer.flush()
        self._power_off()

    def crash_at_next_write(self):
        """Arranges for the member to lose power during one of its next disk operations."""
        if self.process is not None:
            self.disk.crash_at = self.disk.steps + self.random.randint(1, 4)

    def _power_cut(self):
        if self.process is not None:
            self._end_process()
            self._power_off()

    def _power_off(self):
        self.simulator.trace(f"n{self.id} loses power")
        self.disk.crash(self.random, self.random.choice(("none", "all", "prefix", "random", "random")))
        self.storage.lose_power()

    def stop(self):
        """Stops as on SIGTERM: everything is written to the disk first."""
        if self.process is None:
            return
        self.simulator.trace(f"n{self.id} stops")
        self.driver.stop()
        self._end_process()
        try:
            self._wal_writer.close()
        except PowerCut:
            self._power_off()
            return
        if self._wal_writer.failed:
            self._power_off()
        else:
            self.machine.flush_and_close()
            self.storage.lose_power()  # a snapshot may have been opened, and not be in use yet

    def _end_process(self):
        self.process.ended = True
        self.recorder.hand_overs += self.parts.slow_leader.transfers
        self.process = None
        if self._opened_snapshot is not None:
            os.close(self._opened_snapshot.former)
        callbacks, self.on_process_end = self.on_process_end, []
        for call in callbacks:
            call()
        self.on_stopped(self)
