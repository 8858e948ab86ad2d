"""One simulated node: a real RawNode, a disk that loses unsynced writes in a crash, and a state machine that only
remembers what it applied. The node may send a message only when the state that the message depends on is durable.
"""

from collections import deque
from dataclasses import dataclass, field

from kvstore.member.replication.recovery import combine_log_and_state
from kvstore.member.wal.log import Recovered, WalMetadata
from raft import (
    AppendResponse,
    Config,
    Entry,
    EntryKind,
    HardState,
    PreVoteRequest,
    PreVoteResponse,
    RawNode,
    Ready,
    SnapshotMeta,
    Terms,
    VoteResponse,
    membership,
)
from raft.invariants import InvariantViolated, observe
from tests.simulation.raft.trace import describe

EMPTY = SnapshotMeta(0, 0, membership.EMPTY_CONF)


@dataclass
class Disk:
    """The log and hard state that survive a crash, and the writes in progress."""

    hard_state: HardState = field(default_factory=HardState)
    base: SnapshotMeta = EMPTY
    entries: list[Entry] = field(default_factory=list)
    writing: deque[Ready] = field(default_factory=deque)

    @property
    def last(self):
        """The last entry, or the base of the log if the log is empty."""
        return self.entries[-1] if self.entries else self.base

    def term_at(self, index):
        offset = index - self.base.index - 1
        if offset == -1:
            return self.base.term
        return self.entries[offset].term if 0 <= offset < len(self.entries) else None

    def write(self, ready, entry_count=None, *, whole=True):
        """Makes a Ready durable. A torn write (whole=False) keeps the first entry_count entries, not the hard
        state."""
        if ready.hard_state is not None and whole:
            self.hard_state = ready.hard_state
        if ready.snapshot is not None:
            self.reset_to(ready.snapshot)
        for entry in ready.entries[:entry_count]:
            keep = entry.index - self.base.index - 1
            if keep < 0:
                # The entry overwrites one that was compacted since. As in kvstore/member/wal/format.py, the log then
                # begins right after this entry.
                self.reset_to(SnapshotMeta(entry.index, entry.term, membership.EMPTY_CONF))
                continue
            assert keep <= len(self.entries), f"entry {entry} leaves a gap after {len(self.entries)}"
            del self.entries[keep:]
            self.entries.append(entry)

    def reset_to(self, meta):
        self.base, self.entries = meta, []

    def compact(self, index):
        term = self.term_at(index)
        if index <= self.base.index or term is None:
            return
        del self.entries[: index - self.base.index]
        # The state machine has the configuration.
        self.base = SnapshotMeta(index, term, membership.EMPTY_CONF)

    def crash(self, random):
        """Keeps a random prefix of the writes in progress. The first lost write may be torn, so that a part of it
        survives."""
        survivors = random.randint(0, len(self.writing))
        for _ in range(survivors):
            self.write(self.writing.popleft())
        if self.writing and random.random() < 0.5:
            torn = self.writing[0]
            if torn.snapshot is None:
                self.write(torn, random.randint(0, len(torn.entries)), whole=False)
        self.writing.clear()


class SimulatedNode:
    """A node that outlives its crashes. `raw` is None while the node is down."""

    def __init__(self, node_id, conf, random, log_bytes):
        """`log_bytes` limits the log entries that stay in memory. Older entries are read from the disk."""
        self.id = node_id
        self.log_bytes = log_bytes
        self.random = random
        self.disk = Disk()
        # One (index, term, configuration) for each applied entry, oldest first.
        self.applied = [(0, 0, conf)]
        self.durable = 0  # index up to which the state machine survives a crash
        self.raw = None
        self.checked = None  # (observed state, configuration) as of the last check
        self.paused_until = 0.0
        self.disk_delay_min = 0.0  # ticks
        self.ticks = 0
        self.last_heard = {}  # peer -> tick at which its last message arrived
        self.leader_since = 0  # tick
        self.config_since = 0  # tick at which it last appended a configuration as leader

    def start(self):
        recovered = Recovered(
            WalMetadata(1, self.id, 1, 0),
            1,
            self.disk.hard_state,
            membership.EMPTY_CONF,
            None,
            base_index=self.disk.base.index,
            base_term=self.disk.base.term,
            entries=list(self.disk.entries),
        )
        index, term, conf = self.state_at(self.durable)
        start, log_replaced = combine_log_and_state(recovered, applied=index, term=term, conf=conf)
        if log_replaced:
            self.disk.reset_to(start.base)
        stored, entries = Terms(), start.entries
        if self.log_bytes < 1000:  # applied entries stay on the disk
            for entry in entries[: start.applied - start.base.index]:
                stored.add(entry.index, entry.term)
            entries = entries[start.applied - start.base.index :]
        self.raw = RawNode(
            Config(
                id=self.id,
                max_append_bytes=400,
                max_inflight_appends=8,
                max_log_bytes_in_memory=self.log_bytes,
                log_backpressure_bytes=4 * self.log_bytes,
            ),
            hard_state=start.hard_state,
            snapshot=start.base,
            entries=entries,
            applied=start.applied,
            random=self.random,
            stored=stored,
        )
        self.checked = observe(self.raw), self.raw.conf
        self.last_heard, self.ticks, self.config_since = {}, 0, 0

    def read(self, requested):
        """Reads up to ten of the requested entries from the disk. Returns [] if they were compacted or overwritten."""
        offset = requested.first - self.disk.base.index - 1
        if offset < 0:
            return []
        entries = self.disk.entries[offset : min(offset + 10, requested.last - self.disk.base.index)]
        return entries if all(entry.term == requested.term for entry in entries) else []

    def crash(self):
        self.disk.crash(self.random)
        self.raw = None
        self.applied = [state for state in self.applied if state[0] <= self.durable]

    def state_at(self, index):
        """Returns the newest state at or before index."""
        return next(at for at in reversed(self.applied) if at[0] <= index)

    def apply(self, entry):
        last = self.applied[-1][0]
        if entry.index != last + 1:
            raise InvariantViolated(f"n{self.id} applies {entry} after {last}")
        conf = self.applied[-1][2]
        if entry.kind == EntryKind.CONFIG:
            conf, _ = membership.decode(entry.data)
        self.applied.append((entry.index, entry.term, conf))

    def install(self, meta):
        """Installs a snapshot. As in a real member, the new state is durable before the log is reset."""
        self.applied = [(meta.index, meta.term, meta.conf_state)]
        self.durable = meta.index

    def check_durable_index(self):
        """Checks that the last entry that Raft counts as durable is really on the disk."""
        log, disk = self.raw.log, self.disk
        durable = log.durable
        if durable > log.base and durable > disk.base.index and disk.term_at(durable) != log.term(durable):
            raise InvariantViolated(
                f"n{self.id}@{self.raw.term} counts {durable}@{log.term(durable)} as durable, "
                f"on disk is {disk.term_at(durable)}"
            )

    def check_sendable(self, message):
        """At the moment a message is sent, the disk must hold its term, the vote it grants, and the entries it
        acknowledges."""
        if isinstance(message, PreVoteRequest) or (isinstance(message, PreVoteResponse) and message.granted):
            return  # these messages carry the next term, which has not begun
        hard_state, last_index = self.disk.hard_state, self.disk.last.index
        missing = ""
        if hard_state.term < message.term:
            missing = "its term"
        elif isinstance(message, VoteResponse) and message.granted:
            if (hard_state.term, hard_state.vote) != (message.term, message.to):
                missing = "the vote"
        elif isinstance(message, AppendResponse) and not message.reject and message.index > last_index:
            missing = f"the entries after {last_index}"
        if missing:
            raise InvariantViolated(f"{describe(message)}: {missing} not on disk, {hard_state}")
