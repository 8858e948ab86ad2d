"""Corrupts the databases of simulated members and checks their repair: python -m tests.simulation.member.repair [SEEDS]

The cluster grows from one member, which may have been started with --force-new-cluster, to three or five voters and
up to two learners. Clients then write while one or two members get a bad database. Half of the schedules also have
crashes, partitions and lost messages.

Invariants:
  1. Every acknowledged write is on every member in the end, and no read returns a corrupt value.
  2. The membership does not change.
  3. A replacement that another member causes never costs the quorum, and only one runs at a time.
  4. If no quorum of voters agrees, the alarm is raised and no repair replaces a correct database. Only Raft's snapshot
     can, if a voter falls behind a leader with wrong data.
"""

import os
import shutil
import sys
import tempfile
from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import lmdb

from kvstore import log
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.replication import recovery, repair, state_comparison
from kvstore.member.server.startup import one_time
from kvstore.member.settings.config import load
from kvstore.member.state.encoding.checksums import CHECK_SIZE, load_sums, store_sums, with_check
from kvstore.member.state.encoding.records import HISTORY, KEYS
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import (
    CORRUPTION_ERRORS,
    open_environment,
    open_tables,
    store_latest,
)
from kvstore.member.state.storage.salvage import salvage
from kvstore.member.state.storage.verification import check_database
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.simulation.member.member import WAL, SimulatedMember
from tests.simulation.member.nemesis import Nemesis
from tests.simulation.member.network import Network
from tests.simulation.member.rpc import SimulatedServers
from tests.simulation.member.schedule import MEMORY_DIRECTORY
from tests.simulation.member.storage import MAP_BYTES
from tests.simulation.member.three_members import NO_FAULTS
from tests.simulation.raft.simulator import Simulator
from tests.unit.wal.simulated_disk import PowerCut

KEY, GOOD = b"victim", b"good"
KINDS = (
    "one table",
    "both tables",
    "both tables",
    "wrong value",
    "wrong value",
    "missing",
    "truncated",
    "stale",
)
FAULT_RATES = ("crash_rate", "stop_rate", "cut_rate", "transfer_rate")
NO_RATES = (*FAULT_RATES, "torn_write_rate", "blackout_rate", "pause_rate", "one_way_rate", "slow_disk_rate")
RACE_S = 0.05
"""A witness may find its own corruption while the leader's decision is on its way."""


class Sleep:
    """Suspends a coroutine for a number of simulated seconds."""

    def __init__(self, seconds):
        self.seconds = seconds

    def __await__(self):
        yield self.seconds


def find_corruption(path):
    """Checks a database file. Returns a description of its corruption, or "" if it is intact."""
    try:
        with closing(open_environment(path, map_bytes=MAP_BYTES, sync=False)) as env:
            check_database(env, open_tables(env, create=False))
    except CORRUPTION_ERRORS as problem:
        return str(problem)
    finally:
        os.unlink(path + "-lock")
    return ""


def holds_wrong_value(path):
    """Returns whether an intact database file has one of the wrong values that RepairSchedule.corrupt() stores."""
    with closing(open_environment(path, map_bytes=MAP_BYTES, sync=False)) as env:
        keys = open_tables(env, create=False)[KEYS]
        with env.begin() as txn:
            value = txn.get(KEY, b"", db=keys)
    os.unlink(path + "-lock")
    return b"no " in value


class RepairingMember(SimulatedMember):
    """A member that starts through repair.open_state(), for which it is the Host."""

    learners_max = 2

    def __init__(self, schedule, *arguments, **options):
        super().__init__(
            schedule.simulator, schedule.options, schedule.network, schedule.recorder, *arguments, **options
        )
        self.schedule = schedule
        self.database = os.path.join(self.directory, DATABASE)
        self.flags, self.environment = [], {}
        self.starting = None
        self.stopped_at = 0.0
        self._bad_sources = set()

    # Starting and stopping

    def start(self):
        if self.process is None and self.starting is None:
            process = self.starting = self._new_process()
            self._continue(process, self._open(process))

    def _continue(self, process, coroutine):
        with suppress(StopIteration):
            process.schedule(coroutine.send(None), lambda: self._continue(process, coroutine))

    async def _open(self, process):
        self.config = one_time.without_one_time_actions(load(self.flags, {}), self.environment)
        self.machine, wal, start, self._bad_sources = await repair.open_state(
            self, self.directory, WAL, self.disk, self.options.segment_bytes
        )
        if self.config.force_new_cluster:
            start = recovery.force_new_cluster(wal, start)
        self.starting = None
        process.on_corruption = lambda problem: self.restart("read")
        self.machine.database.on_suspicion.append(
            lambda: process.schedule(0.05, lambda: self.check_in_background("bad copy"))
        )
        self._run(process, wal, start)

    def _tick(self, due):
        super()._tick(due)
        is_ready = self.driver.leader_id and self.machine.last_batch(self.id)[0] == self.driver.incarnation
        if is_ready:
            self._bad_sources = {
                each
                for each in self._bad_sources
                if not self._transport.notify(each, PeerMessage.BAD_COPY, b"")
            }

    def _end_process(self):
        self.stopped_at = self.simulator.now
        self.flags = []  # An operator removes a one-time flag before the next start.
        super()._end_process()

    def restart(self, cause):
        """Replaces the process with the same command line, as fatal.restart_for_repair() does."""
        self.schedule.repair_begins(self, cause)
        flags = self.flags
        self.crash()
        self.flags, self.environment = flags, {one_time.RESTARTED: "1"}

    def kill_repair(self):
        if self.starting is not None:
            self.starting.ended, self.starting, self.flags = True, None, []
            self._power_off()
            self.on_stopped(self)

    def check_in_background(self, cause):
        copy = os.path.join(self._snapshot_directory, f"check-{self.simulator.next_order()}")
        self.machine.storage.reader.env.copy(copy, compact=True)
        if find_corruption(copy):
            self.restart(cause)

    def _on_different(self, quorum):
        repair.mark(self.database, repair.DIFFERENT, quorum)
        self.process.schedule(0.0, lambda: self.restart("different"))

    def _fail_test(self, problem):
        if isinstance(problem, CORRUPTION_ERRORS):
            raise problem
        super()._fail_test(problem)

    def _receive_snapshot(self, message, path):
        if find_corruption(path):
            self._transport.notify(message.sender, PeerMessage.BAD_COPY, b"")
        else:
            if holds_wrong_value(path) and GOOD in self.schedule.value_of(self):
                self.schedule.overwritten.add(self)
            super()._receive_snapshot(message, path)

    # repair.Host

    def open_machine(self):
        return self._new_machine(self.starting)

    def begin_repair(self):
        self.schedule.counts["repairs"] += 1

    async def sleep(self, seconds):
        await Sleep(seconds)

    async def salvage(self, *, may_lose):
        await Sleep(0.02)
        target = f"{self.database}.mended-{self.simulator.next_order()}"
        try:
            salvage(self.database, target, may_lose=may_lose)
        except lmdb.Error, ValueError, IndexError:
            return ""
        return target

    async def other_members(self):
        members = [
            pb.Member(ID=each, isLearner=each in self.schedule.learners)
            for each in sorted(self.network.peers)
        ]
        return [member for member in members if member.ID != self.id]

    def _reaches(self, member):
        return self.network.is_connected(self.id, member.ID) and (member.ID, self.id) not in self.network.cut

    async def fetch(self, member):
        await Sleep(self.random.uniform(0.01, 0.3))
        if not self._reaches(member):
            return ""
        path = os.path.join(self._snapshot_directory, f"in-{self.simulator.next_order()}.db")
        self.network.peers[member.ID].machine.database.snapshot_to(path)
        return path

    async def check(self, path):
        problem = find_corruption(path)
        self.schedule.counts["bad copies"] += bool(problem)
        return problem

    async def report_bad_copy(self, member):
        if self._reaches(member):
            peer = self.network.peers[member.ID]
            self.schedule.had_no_source = True
            peer.process.schedule(0.0, lambda: peer.parts.notified(self.id, PeerMessage.BAD_COPY, b""))


class RepairSchedule:
    """One run: grows a cluster, corrupts databases under load, and checks the invariants."""

    def __init__(self, seed, directory):
        self.simulator = Simulator(seed, None)
        self.random = random = self.simulator.random
        self.is_calm = random.random() < 0.5
        rates = dict.fromkeys((*NO_RATES, "disk_error_rate", "exit_report_chance"), 0.0)
        if not self.is_calm:
            rates |= {name: random.choice((0.0, 0.5)) for name in FAULT_RATES} | {
                "loss": random.choice((0.0, 0.05))
            }
        self.options = replace(
            NO_FAULTS, members=1, segment_bytes=4 << 10, trim_commands=random.choice((5, 5, 10_000)), **rates
        )
        self.network = Network(self.simulator, self.options)
        # The reference model is left out, because members differ here on purpose.
        self.recorder = SimpleNamespace(
            wrap=lambda member_id, machine: machine,
            leader_elected=lambda: None,
            installed=lambda *arguments: None,
            snapshots_sent=0,
            transfers_end_at=0.0,
            hand_overs=0,
        )
        self.directory = directory
        self.members, self.learners = {}, set()
        self.servers = SimulatedServers(self.simulator, self.members, 1)
        self.counts = Counter()
        self.acknowledged, self.wrong = set(), set()
        """The keys of acknowledged writes, and the members that were given a wrong but intact database."""
        self.overwritten = set()
        """The members that had the correct value when they received a snapshot with a wrong one."""
        self.had_no_source = False
        """Whether a repairing member has fetched a corrupt copy from another member."""
        self.stale = {}
        """The path of an early copy of each member's database."""
        self.unread = set()
        """The members from which clients do not read, so that their corruption stays hidden."""

    @property
    def voters(self):
        return [member for member in self.members.values() if member.id not in self.learners]

    def run_for(self, seconds):
        self.simulator.run_until(self.simulator.now + seconds)

    def add(self, member_id, **options):
        member = RepairingMember(self, member_id, os.path.join(self.directory, f"n{member_id}"), **options)
        member.on_stopped = lambda member: self.simulator.schedule(
            self.random.uniform(0.02, 0.3), member.start
        )
        self.members[member_id] = member
        member.start()
        return member

    def call(self, member, path, request):
        """Retries a unary request until it succeeds, and returns the encoded response."""
        replies = []
        for _ in range(100):
            self.servers.unary(
                member.id, f"/etcdserverpb.{path}", request.SerializeToString(), replies.append
            )
            self.run_for(0.3)
            if replies and not replies[-1].error:
                return replies[-1].message
        raise AssertionError(f"{path} keeps failing: {replies[-1:]}")

    def run(self):
        try:
            self.grow()
            self.run_faults()
            self.check()
        finally:
            for member in self.members.values():
                member.kill_repair()
                with suppress(PowerCut, *CORRUPTION_ERRORS):
                    member.crash()
        return self.counts

    def grow(self):
        self.network.is_healed = True
        first = self.add(1)
        self.call(first, "KV/Put", pb.PutRequest(key=KEY, value=GOOD))
        if self.random.random() < 0.5:
            first.stop()
            first.flags = ["--force-new-cluster"]
        for is_learner in [False] * self.random.choice((2, 2, 4)) + [True] * self.random.randrange(3):
            request = pb.MemberAddRequest(
                peerURLs=[f"http://added{len(self.members)}:2380"], isLearner=is_learner
            )
            member_id = pb.MemberAddResponse.FromString(
                self.call(first, "Cluster/MemberAdd", request)
            ).member.ID
            self.learners |= {member_id} if is_learner else set()
            self.add(member_id, joins=True)
            self.run_for(1.0)
        self.run_for(1.0)
        assert set(first.driver.node.conf.voters) == {member.id for member in self.voters}
        for member in self.members.values():
            member.machine.flush()
            self.stale[member] = shutil.copy(member.database, member.database + ".stale")

    def run_faults(self):
        random, members = self.random, list(self.members.values())
        nemesis = Nemesis(self.simulator, self.options, self.network, self.members)
        self.network.is_healed = self.is_calm
        nemesis.start()
        victims = random.sample(members[:1] * (random.random() < 0.5) or members, 1)
        victims += random.sample([each for each in members if each not in victims], random.randrange(2))
        self.needs_operator = len(victims) == 2 or not self.is_calm  # A single fault is always repaired.
        due_steps = {victim: random.randrange(20, 60) for victim in victims}
        kinds = {victim: random.choice(KINDS) for victim in victims}
        if len(victims) == 2 and random.random() < 0.5:  # The first victim may unknowingly serve a bad copy.
            self.unread, due_steps[victims[0]], kinds[victims[0]] = {victims[0]}, 10, "both tables"
        for step in range(150):
            for victim in [
                each for each in due_steps if step >= due_steps[each] and each.process is not None
            ]:
                self.corrupt(victim, kinds[victim])
                del due_steps[victim]
                if len(victims) == 1 and victim in self.wrong and self.is_calm:
                    for learner in sorted(self.learners - {victim.id}):  # as if they had been copied from it
                        self.corrupt(self.members[learner], "wrong value", b"no 0")
            self.send_requests(random.choice(members), b"k%d" % step)
            if not self.is_calm and random.random() < 0.05:
                random.choice(members).kill_repair()
            self.run_for(0.03)
        nemesis.stop()
        self.network.is_healed, self.network.cut = True, set()
        self.run_for(15.0)
        assert all(member.process is not None for member in members), "a repair does not finish"
        for _ in range(2):  # Corruption that nothing has read is found by the weekly check.
            for member in members:
                if member.process is not None:
                    member.check_in_background("weekly check")
            self.run_for(5.0)

    def send_requests(self, member, key):
        """Writes `key` through the member, and sometimes reads the key that gets corrupted."""

        def put_done(reply):
            if not reply.error:
                self.acknowledged.add(key)

        def read_done(reply):
            values = [kv.value for kv in pb.RangeResponse.FromString(reply.message).kvs]
            assert self.wrong or b"evil" not in values, "a corrupt value was served"

        put = pb.PutRequest(key=key, value=bytes(100))
        self.servers.unary(member.id, "/etcdserverpb.KV/Put", put.SerializeToString(), put_done)
        if member not in self.unread and self.random.random() < 0.2:
            read = pb.RangeRequest(key=KEY, range_end=self.random.choice((b"", b"w")), serializable=True)
            self.servers.unary(member.id, "/etcdserverpb.KV/Range", read.SerializeToString(), read_done)
        if member.process is not None:
            member.machine.flushes.store_soon()

    def corrupt(self, member, kind, wrong_value=None):
        self.counts[kind] += 1
        if kind in ("missing", "truncated", "stale"):
            member.crash()
            if kind == "stale":
                shutil.copy(self.stale[member], member.database)
            elif kind == "truncated":
                os.truncate(member.database, 100)
            else:
                os.unlink(member.database)
            with suppress(FileNotFoundError):
                os.unlink(member.database + "-lock")
            return
        backend = member.machine.storage.backend
        with backend._env.begin(write=True) as txn:
            tables, stored = backend._tables, txn.get(KEY, db=backend._tables[KEYS])
            if kind == "wrong value":
                sums, value = load_sums(txn, tables), wrong_value or b"no %d" % len(self.wrong)
                changed = {KEY: with_check(stored[:-CHECK_SIZE].replace(GOOD, value))}
                store_latest(txn, tables, changed, {}, sums)
                store_sums(txn, tables, sums)
                self.wrong.add(member)
                return
            for table in [tables[KEYS], tables[HISTORY]][: 1 + (kind == "both tables")]:
                for key, value in list(txn.cursor(table)):
                    if GOOD in value:
                        txn.put(key, value.replace(GOOD, b"evil"), db=table)

    def value_of(self, member):
        backend = member.machine.storage.backend
        with backend._env.begin() as txn:
            return txn.get(KEY, b"", db=backend._tables[KEYS])

    def repair_begins(self, member, cause):
        self.counts[cause] += 1
        now = self.simulator.now
        if cause == "different":
            assert b"no " in self.value_of(member), "a correct database is replaced"
        if self.is_calm and (cause == "different" or (cause == "bad copy" and not self.had_no_source)):
            others = [each for each in self.voters if each is not member]
            running_count = sum(each.process is not None or now - each.stopped_at < RACE_S for each in others)
            assert member.id in self.learners or 2 * running_count > len(self.voters), (
                "a repair costs the quorum"
            )
        if self.is_calm and cause == "different":
            marked = [
                each for each in self.members.values() if os.path.exists(each.database + repair.DIFFERENT)
            ]
            assert marked == [member], "two members are replaced at the same time"

    def check(self):
        assert len(self.acknowledged) > 5 or not self.is_calm
        members = list(self.members.values())
        assert all(member.process is not None for member in members), "a member has not rejoined"
        has_alarm = any(member.machine.alarms for member in members)
        self.counts["alarms"] += has_alarm
        wrong = {member for member in members if GOOD not in self.value_of(member)}
        assert not wrong or has_alarm, "a wrong value was neither repaired nor reported"
        assert set(self.voters) - (wrong - self.overwritten), "repairs have removed the correct value"
        assert not has_alarm or (self.wrong and self.needs_operator), "the alarm was raised needlessly"
        for member in members:
            conf = member.driver.node.conf
            assert set(conf.voters) == {each.id for each in self.voters}, "the membership has changed"
            assert set(conf.learners) == self.learners
            request = pb.RangeRequest(key=b"k", range_end=b"l", keys_only=True)
            keys = {kv.key for kv in pb.RangeResponse.FromString(member.machine.reads.range(request)[1]).kvs}
            assert keys >= self.acknowledged, "an acknowledged write is lost"


def _raise_corruption(problem):
    if isinstance(problem, CORRUPTION_ERRORS):
        raise problem


def run(seed):
    """Runs one schedule, and returns how often each fault and each kind of repair occurred."""
    memory = MEMORY_DIRECTORY if os.path.isdir(MEMORY_DIRECTORY) else None
    with (
        tempfile.TemporaryDirectory(prefix="repair-", dir=memory) as directory,
        patch.object(log, "on_unexpected", _raise_corruption),
        patch.object(state_comparison, "WAIT_S", 1.0),
    ):
        try:
            return RepairSchedule(seed, directory).run()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


if __name__ == "__main__":
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 300
    totals = sum(map(run, range(1, count + 1)), Counter())
    print(f"{count} seeds passed:", ", ".join(f"{name}: {number}" for name, number in sorted(totals.items())))
