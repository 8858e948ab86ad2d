"""One schedule: a simulated cluster, its clients and a nemesis that injects faults, all drawn from one seed.

The fault phase lasts a given number of events. Then every fault is healed, and the cluster must elect a leader and
commit. The same seed gives the same trace, whatever PYTHONHASHSEED is.
"""

from collections import Counter
from functools import partial
from random import Random

from raft import Change, ChangeKind, EntriesLost, InvalidChange, ProposalDropped, Role, membership
from raft.invariants import InvariantViolated
from tests.simulation.raft.cluster import ELECTION_TICKS, Cluster
from tests.simulation.raft.node import Disk
from tests.simulation.raft.options import Options, draw_all
from tests.simulation.raft.simulator import Simulator, Trace, outcome_of

LIVENESS_TICKS = 40 * ELECTION_TICKS
TICK_S = 0.1  # the duration of a tick in a real member
CAMPAIGNS = (Role.PRE_CANDIDATE, Role.CANDIDATE)


class Schedule:
    """Drives a Cluster: clients, faults, and the liveness check at the end."""

    def __init__(self, seed, *, events, on_trace=None, options=None):
        """`events` is the length of the fault phase. `on_trace` is called with each line of the trace. `options`
        replaces the options that the seed draws."""
        self.seed = seed
        self.fault_events = events
        self.simulator = Simulator(seed, on_trace)
        self.random = self.simulator.random
        drawn = draw_all(Options, self.random)
        self.options = options or drawn
        # Exit reports and the operator have dedicated generators, so that they do not shift the other faults.
        self._report_random = Random(f"{seed} leader gone")
        self._report_rate = (
            self._report_random.uniform(0, 0.05) if self._report_random.random() < 0.4 else 0.0
        )
        self.cluster = Cluster(self.simulator, self.options, seed)
        self.cluster.on_elected = self._crash_new_leader
        self._operator_random = Random(f"{seed} operator")
        spare = self.cluster.ids[self.options.nodes :]
        self._never_started = set(spare) if self._operator_random.random() < 0.3 else set()
        self._backup = None
        self._proposals = 0
        self._reads = 0
        self.incidents = 1

    @property
    def events(self):
        return self.simulator.events

    @property
    def counts(self):
        history = self.cluster.history
        counts = Counter(events=self.events, leaderships=len(history.leaders), commits=history.highest)
        return counts + Counter(incidents=self.incidents, simulated_s=int(self.simulator.now * TICK_S))

    def run(self):
        """Runs the whole schedule. Raises InvariantViolated."""
        for _ in self.steps():
            pass

    def steps(self):
        """Runs the whole schedule, one event for each step. Raises InvariantViolated."""
        self._start_nodes()
        while self.events < self.fault_events:
            self.simulator.run_next()
            yield
        self._heal()
        yield from self._steps_to_progress()
        if self._backup is not None:
            self._restore_backup(*self._backup)

    def _start_nodes(self):
        cluster = self.cluster
        self.simulator.trace(f"seed {self.seed}: {self.options}")
        for node in cluster.nodes.values():
            if node.id not in self._never_started:
                cluster.start(node)
            elif self._operator_random.random() < 0.5:
                start = partial(self._start_late, node)
                self.simulator.schedule(self._operator_random.uniform(0, 200), start)
            cluster.schedule_tick(node)
        self._schedule_step()

    def _schedule_step(self):
        self.simulator.schedule(self.random.uniform(0.1, 1.0), self._step)

    def _step(self):
        """Lets clients propose and read, and the nemesis inject faults."""
        self._schedule_step()
        options, random = self.options, self.random
        node = self.cluster.nodes[random.choice(self.cluster.ids)]
        if random.random() < options.proposal:
            self.propose()
        if random.random() < options.read:
            self._read(node)
        if not self.cluster.is_healed:
            self._inject_faults(node)

    # Clients

    def propose(self, count=0):
        """Proposes `count` entries at a leader, or one to five if `count` is 0."""
        random, leaders = self.random, self.cluster.leaders()
        if not leaders:
            return
        node = random.choice(leaders)
        if node.paused_until > self.simulator.now:
            return
        batch = []
        for _ in range(count or random.choice((1, 1, 1, 2, 5))):
            self._proposals += 1
            batch.append(b"p%d" % self._proposals + b"." * random.choice((0, 0, 50, 300)))

        def propose():
            try:
                last = node.raw.propose(batch)
            except ProposalDropped:
                return
            self.simulator.trace(f"n{node.id}@{last.term} appends {len(batch)} proposals, the last as {last}")
            for offset in range(len(batch)):
                self.cluster.proposed[last.term, last.index - offset] = node.id

        self.cluster.step(node, propose)

    def _read(self, node):
        if node.raw is None or node.paused_until > self.simulator.now:
            return
        self._reads += 1
        context, acknowledged = self._reads, self.cluster.acknowledged
        self.cluster.reads[context] = acknowledged
        if node.raw.is_leader:
            self.cluster.checks.asked(context)
        self.simulator.trace(f"n{node.id} is asked for read {context}, acknowledged index {acknowledged}")
        raw = node.raw
        self.cluster.step(node, lambda: raw.read_index(context))

    def _change_membership(self):
        """Adds, promotes, demotes or removes one to three nodes at a leader."""
        random, leaders = self.random, self.cluster.leaders()
        if not leaders:
            return
        node = random.choice(leaders)
        count = min(random.choice((1, 1, 1, 2, 3)), len(self.cluster.ids))
        changes = [
            Change(random.choice(tuple(ChangeKind)), each)
            for each in sorted(random.sample(self.cluster.ids, count))
        ]
        # As in kvstore/member/replication/member_changes.py, a node that has never started gets no vote.
        changes = [
            Change(ChangeKind.ADD_LEARNER, each.node)
            if each.kind == ChangeKind.ADD_VOTER and each.node in self._never_started
            else each
            for each in changes
        ]
        if node.paused_until > self.simulator.now:
            return

        def propose():
            try:
                last = node.raw.propose_config(changes)
            except ProposalDropped, InvalidChange:
                return
            text = ", ".join(f"{change.kind.name.lower()} n{change.node}" for change in changes)
            self.simulator.trace(f"n{node.id}@{last.term} appends a membership change as {last}: {text}")

        self.cluster.step(node, propose)

    # Nemesis

    def _inject_faults(self, node):
        options, random, cluster, trace = self.options, self.random, self.cluster, self.simulator.trace
        now = self.simulator.now
        if options.target_leaders:
            node = self._leader_or_candidate() or node
        if random.random() < options.crash:
            self._crash(node)
        if random.random() < options.pause:
            node.paused_until = now + random.uniform(1, 40)
            trace(f"n{node.id} is paused until {node.paused_until:.2f}")
        if random.random() < options.partition:
            cluster.partition()
        if random.random() < options.one_way:
            link = (node.id, random.choice(cluster.ids))
            cluster.cut ^= {link}
            trace(f"n{link[0]} -> n{link[1]} {'cut' if link in cluster.cut else 'healed'}")
        if random.random() < options.clog:
            link = (node.id, random.choice(cluster.ids))
            cluster.clogged_until[link] = now + random.uniform(5, 60)
            trace(f"n{link[0]} -> n{link[1]} is clogged until {cluster.clogged_until[link]:.2f}")
        if random.random() < options.crash_writing:
            self._crash_writing_node()
        if random.random() < options.compaction:
            cluster.compact(node)
        if random.random() < options.transfer and node.raw is not None and node.raw.is_leader:
            to = random.choice(cluster.ids)
            trace(f"n{node.id} is asked to transfer leadership to n{to}")
            raw = node.raw
            cluster.step(node, lambda: raw.transfer_leadership(to))
        if random.random() < options.membership:
            self._change_membership()
        if self._report_random.random() < self._report_rate:
            self._report_process_ended(node)

    def _leader_or_candidate(self):
        """Returns a random leader or candidate, or None. Faults in these nodes expose the most bugs."""
        roles = (Role.LEADER, Role.CANDIDATE)
        nodes = [n for n in self.cluster.nodes.values() if n.raw is not None and n.raw.role in roles]
        return self.random.choice(nodes) if nodes else None

    def _crash(self, node):
        if node.raw is None:
            return
        self.cluster.crash(node)
        if self._report_rate:
            for each in self.cluster.nodes.values():
                report = partial(self._report_process_ended, each, node.id)
                self.simulator.schedule(self._report_random.uniform(0.01, 2), report)
        self.simulator.schedule(self.random.uniform(0.5, 30), lambda: self._restart(node))

    def _crash_writing_node(self):
        """Crashes a node that has unfinished writes, if possible one whose log is behind its state machine."""
        writing = [n for n in self.cluster.nodes.values() if n.raw is not None and n.disk.writing]
        ahead = [n for n in writing if n.durable > n.disk.last.index]
        if writing:
            self._crash(self.random.choice(ahead or writing))

    def _crash_new_leader(self, node):
        if self.random.random() < self.options.crash_new_leader and not self.cluster.is_healed:
            self.simulator.schedule(self.random.uniform(0, 3), lambda: self._crash(node))

    def _restart(self, node):
        if node.raw is None and node.id not in self._never_started:
            self.cluster.restart(node)

    def _start_late(self, node):
        """Starts a member for the first time, before or after it was added."""
        self._never_started.discard(node.id)
        self._restart(node)

    def _report_process_ended(self, node, ended=0):
        """Tells a node that the process of the peer `ended` has exited, as a refused connection does. If `ended` is 0,
        the report is about the node's leader, and may be false."""
        raw = node.raw
        if raw is None or node.paused_until > self.simulator.now or ended == node.id:
            return
        peer = ended or raw.leader_id
        self.simulator.trace(f"n{node.id} is told that the process of n{peer} has ended")
        self.cluster.step(node, lambda: raw.report_process_ended(peer))

    # Liveness

    def _heal(self):
        """Ends all faults and starts every node. Keeps a copy of the disk of one node that was down."""
        nodes = self.cluster.nodes.values()
        self.cluster.heal_network()
        self.simulator.trace("all faults are healed")
        down = [node for node in nodes if node.raw is None and node.id not in self._never_started]
        if down and self._operator_random.random() < 0.5:
            node = self._operator_random.choice(down)
            disk = Disk(node.disk.hard_state, node.disk.base, list(node.disk.entries))
            self._backup = (node, disk, node.applied[:])
        for node in nodes:
            node.paused_until = 0.0
            self._restart(node)

    def _check_progress(self):
        for _ in self._steps_to_progress():
            pass

    def _steps_to_progress(self):
        """Yields after each event. Checks that within 40 election timeouts there is a leader, and all members apply a
        new proposal."""
        cluster, deadline = self.cluster, self.simulator.now + LIVENESS_TICKS
        target = 0  # index of the new proposal
        while self.simulator.now < deadline:
            self.simulator.run_next()
            yield
            leader = next(iter(cluster.leaders()), None)
            if leader is None or leader.raw is None:
                continue
            raw = leader.raw
            if not target and raw.commit and raw.log.term(raw.commit) == raw.term:
                self.propose()
                target = raw.last_index
            settled = raw.log.conf_index <= raw.commit and not raw.conf.voters_outgoing
            if target and settled and leader.id in raw.conf.voters:
                members = set(membership.members_of(raw.conf)) - self._never_started
                if all(cluster.nodes[each].applied[-1][0] >= target for each in members):
                    return
        state = [str(n.raw.status()) if n.raw else f"n{n.id} down" for n in cluster.nodes.values()]
        raise InvariantViolated(f"no progress after all faults were healed: {state}")

    def _restore_backup(self, node, disk, applied):
        """Restarts a follower on an old copy of its disk. The leader knows what the follower had acknowledged, and
        must report the loss (EntriesLost)."""
        cluster = self.cluster
        leader = next(iter(cluster.leaders()), node)
        raw = leader.raw
        if raw is None or node.raw is None or node is leader:
            return
        progress = raw.status().progress.get(node.id)
        acknowledged = min(progress.match, raw.commit) if progress is not None else 0
        if acknowledged <= max(disk.last.index, applied[-1][0]):
            return  # the copy is complete: its state may be ahead of its log
        node.crash()
        node.disk, node.applied, node.durable = disk, applied, applied[-1][0]
        node.start()
        # An append that is still in flight could restore the lost entries.
        cluster.connected_since[node.id] = self.simulator.now
        cluster.history.restarted(node.id)
        self.simulator.trace(f"n{node.id} restarts on an old disk; it had acknowledged {acknowledged}")
        deadline = self.simulator.now + ELECTION_TICKS / 2
        while self.simulator.now < deadline:
            try:
                self.simulator.run_next()
            except EntriesLost:
                return
            if any(each.raw is not None and each.raw.role in CAMPAIGNS for each in cluster.nodes.values()):
                return  # with the votes of the lost disk, any member may win
        if leader.raw is raw and raw.is_leader:  # it may have crashed meanwhile
            raise InvariantViolated(f"n{node.id} lost entries up to {acknowledged}, and nobody noticed")


def run_schedule(seed, on_trace=None, *, events=1000, kind=Schedule):
    """Runs the schedule of a seed, and returns its Outcome. The run is traced only if `on_trace` is given, which
    receives each line."""
    trace = Trace(on_trace)
    return outcome_of(seed, kind(seed, events=events, on_trace=trace if on_trace else None), trace)
