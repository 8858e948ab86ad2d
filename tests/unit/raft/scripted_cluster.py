"""A cluster of RawNodes for golden scripts and paper tests.

Messages are delivered only by deliver(). Writes are durable immediately, unless hold() pauses a node's disk. Every
step ends with a check of all invariants. `lines` is the transcript of what happened.
"""

from collections import defaultdict
from dataclasses import replace
from random import Random

import raft
from raft import EntryKind, ProposalDropped
from raft.invariants import ClusterHistory, check_delta, check_state, observe
from tests.simulation.raft.node import Disk
from tests.simulation.raft.trace import describe


class ScriptedCluster:
    def __init__(self, size=3, *, pre_vote=True, check_quorum=True, log_bytes=1 << 62):
        """`log_bytes` limits the size of each node's log in memory."""
        self.conf = raft.ConfState(tuple(range(1, size + 1)))
        self._options = {
            "pre_vote": pre_vote,
            "check_quorum": check_quorum,
            "max_log_bytes_in_memory": log_bytes,
        }
        self.nodes = {}
        self.history = ClusterHistory()
        self.network = []
        self.isolated = set()
        self.held = {}  # by node, the Ready objects that its paused disk has not written
        self.disks = defaultdict(Disk)
        self.applied = defaultdict(list)
        self.lines = []
        for node in self.conf.voters:
            self.start(node)

    def record(self, text):
        self.lines.append(str(text))

    def take_lines(self):
        lines, self.lines = self.lines, []
        return lines

    def start(self, node):
        disk = self.disks[node]
        if not disk.base.conf_state.voters and node in self.conf.voters:
            disk.base = replace(disk.base, conf_state=self.conf)
        raw_node = raft.RawNode(
            raft.Config(id=node, max_append_bytes=64, **self._options),
            hard_state=disk.hard_state,
            snapshot=disk.base,
            entries=disk.entries[:],
            applied=disk.base.index,
            random=Random(node),
        )
        raw_node.trace = self.record
        self.nodes[node] = raw_node
        self.applied[node] = []
        self.history.restarted(node)

    def crash(self, node):
        """Stops a node, and discards its unwritten data and undelivered messages."""
        self.held.pop(node, None)
        del self.nodes[node]
        self.network = [m for m in self.network if m.sender != node]

    def step(self, node, action, *arguments):
        raw_node = self.nodes[node]
        state_before = observe(raw_node)
        try:
            getattr(raw_node, action)(*arguments)
        except ProposalDropped as refusal:
            self.record(f"n{node} drops the proposal: {refusal}")
        check_delta(state_before, raw_node)
        self.pump(node)

    def pump(self, node):
        """Handles the node's pending output (messages, writes, commits and reads), and checks the invariants."""
        raw_node = self.nodes[node]
        while raw_node.has_ready():
            ready = raw_node.ready()
            self.network += ready.messages
            if node in self.held:
                self.held[node].append(ready)
            else:
                self._persist(node, ready)
            for entry in ready.committed:
                self.applied[node].append(entry)
                text = "config" if entry.kind == EntryKind.CONFIG else entry.data.decode() or "no-op"
                self.record(f"n{node} applies {entry} {text}")
            if ready.committed:
                raw_node.applied_to(ready.committed[-1].index)
            for read_request in ready.to_read:
                self.record(
                    f"n{node} reads {read_request.first} to {read_request.last} for n{read_request.follower}"
                )
                entries = [
                    entry_on_disk
                    for entry_on_disk in self.disks[node].entries
                    if read_request.first <= entry_on_disk.index <= read_request.last
                ]
                # Return at most two entries, so that a long range takes several reads.
                raw_node.entries_read(read_request, entries[:2])
            for state in ready.read_states:
                self.record(f"n{node} may read {state.context} at {state.index}")
            for context in ready.reads_failed:
                self.record(f"n{node} cannot read {context}")
        check_state(raw_node)
        self.history.check(raw_node)

    def _persist(self, node, ready):
        self.disks[node].write(ready)
        if ready.snapshot is not None:
            self.record(f"n{node} installs the snapshot at {ready.snapshot}")
        raw_node = self.nodes[node]
        raw_node.persisted(ready.number)
        self.network += ready.messages_after_persist

    def hold(self, node):
        self.held.setdefault(node, [])

    def release(self, node):
        for ready in self.held.pop(node):
            self._persist(node, ready)
        self.pump(node)

    def deliver(self, *, rounds=100):
        """Delivers all messages, and the responses to them, oldest first."""
        for _ in range(rounds):
            if not self.network:
                return
            batch, self.network = self.network, []
            for message in batch:
                self._deliver(message)
        self.record("still messages on their way")

    def run(self, ticks, *nodes):
        """Ticks these nodes, or all, and delivers all messages after each tick."""
        for _ in range(ticks):
            for node in nodes or list(self.nodes):
                self.step(node, "tick")
            self.deliver()

    def _deliver(self, message):
        is_lost = message.to not in self.nodes or bool({message.sender, message.to} & self.isolated)
        self.record(f"{describe(message)}{'  (lost)' if is_lost else ''}")
        if isinstance(message, raft.InstallSnapshot):
            if not is_lost:
                self.step(message.to, "step", message)
            if message.sender in self.nodes:
                self.step(message.sender, "report_snapshot", message.to, not is_lost)
        elif not is_lost:
            self.step(message.to, "step", message)

    def compact(self, node, index):
        self.nodes[node].compact(index)
        self.disks[node].compact(index)

    def elect(self, node):
        self.step(node, "campaign")
        self.deliver()
        assert self.nodes[node].is_leader, self.nodes[node].status()

    def propose(self, node, *data):
        self.step(node, "propose", [text.encode() for text in data])

    def commit(self, node, *data):
        """Proposes the values one at a time, and delivers all messages after each."""
        for text in data:
            self.propose(node, text)
            self.deliver()


def led_cluster(size=3, **options):
    """Returns a cluster with n1 as its leader."""
    cluster = ScriptedCluster(size, **options)
    cluster.elect(1)
    return cluster
