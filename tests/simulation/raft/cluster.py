"""A simulated cluster: nodes with their disks, and the network between them.

After every input to a node, the invariants of raft/ and the checks of protocol_checks.py must hold.
"""

from random import Random

from raft import (
    AppendResponse,
    InstallSnapshot,
    Role,
    SnapshotMeta,
    membership,
)
from raft.invariants import ClusterHistory, InvariantViolated, check_delta, check_state, observe
from tests.simulation.raft.node import SimulatedNode
from tests.simulation.raft.protocol_checks import ProtocolChecks
from tests.simulation.raft.trace import describe

ELECTION_TICKS = 10
LEASE_TICKS = 2 * ELECTION_TICKS + 1
"""A leader must step down after this many ticks without a message from a quorum."""


class Cluster:
    """Holds the nodes, the network, and the writes that were acknowledged to clients."""

    def __init__(self, simulator, options, seed):
        self.simulator = simulator
        self.random = simulator.random
        self.options = options
        initial_conf = membership.initial(tuple(range(1, options.nodes + 1)))
        self.ids = list(range(1, options.nodes + options.spare_nodes + 1))
        self.nodes = {
            node_id: SimulatedNode(
                node_id,
                initial_conf if node_id in initial_conf.voters else membership.EMPTY_CONF,
                Random(seed * 1000 + node_id),
                log_bytes=(1 << 62, 2000, 0)[(seed + node_id) % 3],
            )
            for node_id in self.ids
        }
        self.history = ClusterHistory()
        self.checks = ProtocolChecks()
        self.on_elected = lambda node: None
        self.on_sent = lambda message, delay: None
        # Network
        self.is_healed = False  # no more loss, duplication or long delays
        self.cut = set()  # the (sender, receiver) pairs of the links that drop all messages
        self.clogged_until = {}  # link -> time until which its messages are delayed
        self.connected_since = {}  # node -> time before which messages to it were lost
        # Client requests
        self.proposed = {}  # (term, index) of a proposal -> its leader
        self.acknowledged = 0  # the highest index of an acknowledged proposal
        self.reads = {}  # context of a read in progress -> `acknowledged` when the read began

    def leaders(self):
        return [node for node in self.nodes.values() if node.raw is not None and node.raw.is_leader]

    # Nodes

    def start(self, node):
        node.start()
        if self.simulator.is_traced:
            node.raw.trace = self.simulator.trace

    def restart(self, node):
        self.start(node)
        self.history.restarted(node.id)
        self.checks.restarted(node)
        self.simulator.trace(f"n{node.id}@{node.raw.term} restarts, last index {node.raw.last_index}")
        self.step(node, lambda: None)

    def crash(self, node):
        self.simulator.trace(f"n{node.id} crashes")
        node.crash()

    def compact(self, node):
        """Compacts the log up to a random index that the state machine holds durably."""
        if node.raw is None or node.durable < node.raw.first_index:
            return
        index = self.random.randint(node.raw.first_index, node.durable)
        self.simulator.trace(f"n{node.id} compacts its log up to {index}")
        node.raw.compact(index)
        node.disk.compact(index)

    def schedule_tick(self, node):
        rate = self.random.uniform(0.5, 2.0) if self.options.tick_skew else self.random.uniform(0.95, 1.05)
        self.simulator.schedule(rate, lambda: self._tick(node))

    def _tick(self, node):
        self.schedule_tick(node)
        if node.raw is None:
            return
        if node.paused_until > self.simulator.now:
            return
        node.ticks += 1
        node.raw.tick()
        if node.raw.has_ready():
            self.step(node, lambda: None)
        else:  # only counters have changed
            self._save_state(node)
        self.check_quorum_contact(node)

    def check_quorum_contact(self, node):
        """A leader steps down when it has not heard from a quorum for two election timeouts."""
        if node.raw is None or not node.raw.is_leader:
            return
        since = max(node.leader_since, node.config_since)
        heard = {node.id, *(peer for peer, at in node.last_heard.items() if at >= node.ticks - LEASE_TICKS)}
        if node.ticks - since > LEASE_TICKS and not membership.has_quorum(node.raw.conf, heard):
            raise InvariantViolated(f"n{node.id}@{node.raw.term} leads without having heard from a quorum")

    # One step of a node

    def step(self, node, action, message=None):
        """Calls `action`, which gives the node one input, then handles the node's Ready objects and checks the
        invariants. `message` is that input, if it is a message."""
        raft, (before, conf) = node.raw, node.checked
        action()
        if raft.role == Role.LEADER:
            if before.role != Role.LEADER:
                node.leader_since = node.ticks
                self.history.became_leader(raft)
                self.checks.elected(node)
                self.on_elected(node)
            elif raft.conf is not conf:
                node.config_since = node.ticks
                self.checks.configured(node)
        check_delta(before, raft)
        self.checks.committed(node, before.commit, conf, message)
        self._handle_readys(node)
        check_state(raft)
        self.checks.written(node)
        node.check_durable_index()
        self.history.check(raft)
        node.checked = observe(raft), raft.conf

    def _handle_readys(self, node):
        raw = node.raw
        while raw.has_ready():
            ready = raw.ready()
            if ready.snapshot is not None:
                node.install(ready.snapshot)
            node.disk.writing.append(ready)
            self.simulator.schedule(self._disk_delay(node), lambda: self._finish_write(node))
            for message in ready.messages:
                node.check_sendable(message)
                self._send(message)
            for entry in ready.committed:
                node.apply(entry)
                if self.proposed.get((entry.term, entry.index)) == node.id:
                    self.acknowledged = max(self.acknowledged, entry.index)
            if ready.committed:
                raw.applied_to(ready.committed[-1].index)
            for wanted in ready.to_read:
                self._read_log(node, raw, wanted)
            for state in ready.read_states:
                self.check_read(node, state.context, state.index)
            for context in ready.reads_failed:
                self.reads.pop(context, None)
        self._save_state(node)

    def _save_state(self, node):
        if self.random.random() < 0.2:
            node.durable = max(node.durable, node.applied[-1][0])

    def _read_log(self, node, raw, requested):
        """Reads entries that a follower needs, while the node keeps running."""

        def finish():
            if node.raw is raw:
                self.step(node, lambda: raw.entries_read(requested, node.read(requested)))

        self.simulator.schedule(self._disk_delay(node), finish)

    def _disk_delay(self, node):
        slowest = 0.5 if self.is_healed else self.options.disk_delay_max
        return node.disk_delay_min + self.random.uniform(0, slowest)

    def check_read(self, node, context, index):
        """A read sees every write that was acknowledged before the read was invoked."""
        self.checks.read(node, context)
        acknowledged = self.reads.pop(context, None)
        if acknowledged is None:
            return
        self.simulator.trace(f"n{node.id} serves read {context} at {index}")
        if index < acknowledged:
            raise InvariantViolated(f"n{node.id} reads at {index} what was acknowledged up to {acknowledged}")

    def _finish_write(self, node):
        """Makes the oldest pending write durable. Writes finish in order."""
        raw = node.raw
        if raw is None or not node.disk.writing:
            return
        ready = node.disk.writing.popleft()
        node.disk.write(ready)

        def persisted():
            raw.persisted(ready.number)
            for message in ready.messages_after_persist:
                node.check_sendable(message)
                if isinstance(message, AppendResponse) and not message.reject and message.term == raw.term:
                    self._check_log_matching(message)
                self._send(message)

        self.step(node, persisted)

    def _check_log_matching(self, response):
        """A follower acknowledges an entry only if its leader has the same one at that index."""
        leader = self.nodes[response.to].raw
        follower = self.nodes[response.sender].raw
        if leader is None or follower is None or not leader.is_leader or leader.term != response.term:
            return
        leader_term, follower_term = leader.log.term(response.index), follower.log.term(response.index)
        if leader_term != follower_term and response.index > max(leader.log.base, follower.log.base):
            raise InvariantViolated(
                f"n{response.sender}@{response.term} acknowledges {response.index}@{follower_term}, "
                f"its leader has {response.index}@{leader_term}"
            )

    # Network

    def heal_network(self):
        self.is_healed = True
        self.cut = set()
        self.clogged_until = {}

    def partition(self):
        """Cuts a random set of nodes off from the others. An empty set heals an earlier partition."""
        ids = list(self.ids)
        self.random.shuffle(ids)
        side = set(ids[: self.random.randint(0, len(ids) - 1)])
        self.cut = {
            (a, b) for a in sorted(self.nodes) for b in sorted(self.nodes) if (a in side) != (b in side)
        }
        self.simulator.trace(f"partition: {sorted(side)} cut off" if side else "partition healed")

    def _send(self, message):
        self.checks.sent(self.nodes[message.sender], message)
        options, random = self.options, self.random
        if self.simulator.is_traced:
            self.simulator.trace(describe(message))
        copies = 1
        if not self.is_healed:
            if random.random() < options.loss:
                copies = 0
            elif random.random() < options.duplication:
                copies = 2
        if isinstance(message, InstallSnapshot):
            self._send_snapshot(message, lost=not copies)
            return
        sent_at = self.simulator.now
        for _ in range(copies):
            delay = random.uniform(0.01, options.delay_max if not self.is_healed else 0.3)
            clogged_until = self.clogged_until.get((message.sender, message.to), 0.0)
            delay += max(0.0, clogged_until - self.simulator.now)
            self.on_sent(message, delay)
            self.simulator.schedule(delay, lambda: self._deliver(message, sent_at))

    def _send_snapshot(self, message, *, lost):
        """Sends the sender's durable state, which may be older than the snapshot that Raft requested."""
        sender = self.nodes[message.sender]
        index, term, conf = sender.state_at(sender.durable)
        sent_at = self.simulator.now
        snapshot = InstallSnapshot(message.sender, message.to, message.term, SnapshotMeta(index, term, conf))

        def arrive():
            ok = not lost and (message.sender, message.to) not in self.cut
            ok = ok and self.nodes[message.to].raw is not None and index > 0
            if ok:
                self._deliver(snapshot, sent_at)
            if sender.raw is not None:
                raw = sender.raw
                self.step(sender, lambda: raw.report_snapshot(message.to, ok))

        self.simulator.schedule(self.random.uniform(0.1, 5), arrive)

    def _deliver(self, message, sent_at):
        node = self.nodes[message.to]
        if node.raw is None or (message.sender, message.to) in self.cut:
            self._report_unreachable(message)
            return
        if node.paused_until > self.simulator.now:
            delay = node.paused_until - self.simulator.now + 0.01
            self.simulator.schedule(delay, lambda: self._deliver(message, sent_at))
            return
        if self.connected_since and sent_at < self.connected_since.get(message.to, 0.0):
            return
        node.last_heard[message.sender] = node.ticks
        raw = node.raw
        self.checks.delivered(node, message)
        self.step(node, lambda: raw.step(message), message)

    def _report_unreachable(self, message):
        """Sometimes tells the sender that a message was not delivered, as a broken connection would."""
        sender = self.nodes[message.sender].raw
        if sender is not None and self.random.random() < 0.2:
            self.step(self.nodes[message.sender], lambda: sender.report_unreachable(message.to))
