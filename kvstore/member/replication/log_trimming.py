"""Decides how far the log may be truncated. Only entries that the state machine has stored durably are removed. The log
also keeps a tail from which slightly lagging followers catch up (LogRetention), and the entries that slower followers
or the archive still need (FollowerNeeds). Pure."""

import struct
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.state.machine import StateMachine
from kvstore.member.wal.writer import WalWriter
from raft import NOBODY, Index, NodeID, RawNode, Term, membership

# A mark is an index up to which the log can be trimmed (LogRetention). A mark is added after this many commands or
# bytes.
MARK_COMMANDS: Final = 1_000
MARK_BYTES: Final = 1 << 20
STANDSTILL_S: Final = 30.0
"""The log is no longer kept for a follower that has made no progress for this many seconds."""
INSTALL_S: Final = 600.0
"""Replaces STANDSTILL_S while a follower installs a snapshot, because it reports no progress during that time.
Installing 2 GB can take 47 s on a busy host."""
NOTICE_EVERY_S: Final = 1.0
"""The seconds between notices, which tell the other members how much of the log followers need (FollowerNeeds)."""
NOTICE_VALID_S: Final = 5.0
NOTHING: Final = (1 << 64) - 1
"""An index above all others. As a needed index, it means that no entry is needed."""
_UINT64: Final = struct.Struct(">Q")


class LogTrimmer:
    """Deletes the part of the log that neither this member, a follower nor the archive needs."""

    def __init__(
        self,
        node: RawNode,
        machine: StateMachine,
        log: WalWriter,
        transport: PeerTransport,
        retention: LogRetention,
        unarchived_bytes: int,
        now: Callable[[], float],
        log_sizes: Iterable[tuple[int, int]],
    ) -> None:
        """See DriverOptions for `unarchived_bytes`, and Driver for `log_sizes`."""
        self.retention = retention
        self.follower_needs = FollowerNeeds()
        self.archived_index = 0
        """On the leader, the last index that is known to be archived."""
        self._node = node
        self._machine = machine
        self._log = log
        self._transport = transport
        self._unarchived_bytes = unarchived_bytes
        self._now = now
        self._trim_to = 0
        for index, size in log_sizes:
            retention.commands = index - node.first_index + 1  # each entry has at least one command
            retention.bytes = size
            retention.applied_to(index)

    def snapshot_begins(self, follower: NodeID) -> bool:
        """Keeps the log for a follower that needs a snapshot. Returns False if another member is sending one."""
        durable, first = self._machine.durable_index, self._node.first_index
        must_send = self.follower_needs.snapshot_begins(follower, durable, first, self._now())
        if must_send:
            self._send_notice()  # before another member trims its log
        return must_send

    def log_marks(self) -> list[tuple[Index, Term]]:
        """Returns the (index, term) of applied entries that are at most about 1 MiB apart."""
        log = self._node.log
        return [(index, term) for index in self.retention.places if (term := log.term(index)) is not None]

    def noticed(self, from_id: int, payload: bytes) -> None:
        """Handles another member's notice of what followers need."""
        self.follower_needs.noticed(from_id, payload, self._now())

    def trim(self) -> None:
        """Deletes the part of the log that is no longer needed. Called on every tick."""
        node, needs, now = self._node, self.follower_needs, self._now()
        for follower in needs.delivered(now):
            node.report_snapshot(follower, True)
        unarchived_bytes = self._unarchived_bytes
        archived_index: Index | None = NOTHING
        if unarchived_bytes:
            # Keep the last archived entry too: the archive uses it to verify that the log is a continuation of the
            # archived entries.
            archived_index = max(0, self.archived_index - 1) if node.is_leader else None
        needed_index = needs.first_needed(node.matches(), node.commit, now, archived_index)
        # For a follower that is catching up, keep at most as much log as the size of the database. Replaying a larger
        # log would take longer than sending another snapshot.
        needed_bytes_max = max(
            self._machine.space.stored_bytes if needs.is_catching_up else 0, unarchived_bytes
        )
        self.retention.applied_to(self._machine.applied_index)
        last_removable_index = self.retention.cut(self._machine.durable_index, needed_index, needed_bytes_max)
        self._trim_to = max(self._trim_to, last_removable_index)
        last = min(self._trim_to, node.first_index + self._machine.scheduler.budget.bulk_items)
        if last >= node.first_index:
            node.compact(last)
            self._log.release(last)
        self._send_notice()

    def _send_notice(self) -> None:
        notice = self.follower_needs.notice(self._node.commit, self._now())
        if notice is not None:
            for peer in membership.peers(self._node.conf, self._node.config.id):
                self._transport.notify(peer, PeerMessage.FOLLOWER_NEEDS, notice)


class LogRetention:
    """Decides where to trim the log so that a tail remains. The tail is measured in commands and bytes, but entries
    hold varying amounts of both. The log is therefore trimmed only at marks. A mark records an index, and the total
    number of commands and bytes applied up to that index."""

    def __init__(
        self,
        *,
        trim_commands: int,
        tail_commands: int,
        tail_bytes_max: int,
        mark_commands: int = MARK_COMMANDS,
    ) -> None:
        """The log is trimmed when it holds more than `tail_commands` + `trim_commands` commands, or more than twice
        `tail_bytes_max`."""
        # Running totals over all applied entries. Only their differences between marks matter.
        self.commands = 0
        self.bytes = 0
        self._trim_commands = trim_commands
        self._tail_commands = tail_commands
        self._tail_bytes_max = tail_bytes_max
        self._mark_commands = mark_commands
        self._marks: deque[tuple[int, int, int]] = deque()  # (index, self.commands, self.bytes)

    def applied_to(self, index: int) -> None:
        """Adds a mark if one is due. Call it periodically, after adding applied entries to `commands` and `bytes`."""
        _, commands, size = self._marks[-1] if self._marks else (0, 0, 0)
        if self.commands - commands >= self._mark_commands or self.bytes - size >= MARK_BYTES:
            self._marks.append((index, self.commands, self.bytes))

    @property
    def places(self) -> list[Index]:
        """The marks' indexes."""
        return [index for index, _, _ in self._marks]

    def restart(self) -> None:
        """Discards all marks, after a snapshot has replaced the log."""
        self._marks.clear()

    def cut(self, durable_index: int, needed_index: int = NOTHING, needed_bytes_max: int = 0) -> int:
        """Returns the last index that may be removed now, or 0. `durable_index` is the last index that the state
        machine has stored. Followers still need the entries after `needed_index`. Those entries are kept as long as the
        log does not exceed `needed_bytes_max`; with a larger log, sending a snapshot is faster."""
        marks = self._marks
        if not marks:
            return 0
        _, commands, size = marks[0]
        is_full = self.bytes - size > 2 * self._tail_bytes_max
        if not is_full and self.commands - commands <= self._trim_commands + self._tail_commands:
            return 0
        if not is_full or self.bytes - size <= needed_bytes_max:
            durable_index = min(durable_index, needed_index)
        last = 0
        while marks and marks[0][0] <= durable_index:
            index, commands, size = marks[0]
            if self.commands - commands <= self._tail_commands and self.bytes - size <= self._tail_bytes_max:
                break
            last = index
            marks.popleft()
        return last


@dataclass(frozen=True, slots=True)
class _Notice:
    needed: Index
    receivers: frozenset[NodeID]
    expires_at: float


class FollowerNeeds:
    """Tracks the part of the log that followers still need. No member trims that part, up to a limit in bytes.

    Without this, a follower would need one snapshot after another for as long as clients write, because the entries
    that follow a snapshot would be gone by the time the snapshot arrives. The leader knows each follower's last index,
    and notifies the other members once per second, because any of them may become the next leader. While the leader
    sends a snapshot, it sends a notice on every tick, because the first notice still contains the follower's old index,
    and any notice may be lost.

    A snapshot is committed state, whoever sends it. If the previous leader is still sending a snapshot, a new leader
    therefore waits for that transfer instead of starting another.

    A needed index in this class is the last index that a follower already has: the follower needs the entries after it.
    """

    def __init__(self) -> None:
        # For each follower: its last index, and the time at which it reached that index.
        self._progress: dict[NodeID, tuple[Index, float]] = {}
        self._sending_to: dict[NodeID, Index] = {}  # followers to which this member is sending a snapshot
        self._awaited: dict[NodeID, Index] = {}  # followers that are receiving another member's snapshot
        self._catching_up: set[NodeID] = set()  # followers that are still catching up after a snapshot
        self._notices: dict[NodeID, _Notice] = {}  # from other members, by sender
        self._locally_needed: Index = NOTHING  # the result of first_needed(), ignoring notices
        self.is_catching_up = False
        """Whether a follower is receiving a snapshot or the entries after it, as of the last first_needed()."""
        self._notice_due = 0.0
        self._has_active_notice = False

    # Snapshots

    def snapshot_begins(self, follower: NodeID, index: Index, first: Index, now: float) -> bool:
        """Returns whether this member has to send the snapshot. If another member is already sending one, delivered()
        later returns the follower. `index` is a lower bound of the snapshot's index, and `first` is the first index in
        the log."""
        for notice in self._valid_notices(now):
            if follower in notice.receivers and notice.needed + 1 >= first:
                self._awaited[follower] = notice.needed
                return False
        self._sending_to[follower] = index
        self._locally_needed = min(self._locally_needed, index)
        self._notice_due = now
        return True

    def on_snapshot_transfer_end(self, follower: NodeID, ok: bool, now: float) -> None:
        index = self._sending_to.pop(follower, None)
        if ok and index is not None:
            self._progress[follower] = index, now
            self._catching_up.add(follower)
        self._notice_due = now

    def delivered(self, now: float) -> list[NodeID]:
        """Returns the followers whose snapshot transfer from another member has ended, successfully or not."""
        receiving = {follower for notice in self._valid_notices(now) for follower in notice.receivers}
        done = [follower for follower in self._awaited if follower not in receiving]
        for follower in done:
            self._progress[follower] = self._awaited.pop(follower), now
            self._catching_up.add(follower)
        return done

    # The log

    def first_needed(
        self,
        matches: Iterable[tuple[NodeID, Index]],
        committed: Index,
        now: float,
        archived: Index | None = NOTHING,
    ) -> Index:
        """Returns the lowest index among the followers that are making progress, or NOTHING if there are none.

        On the leader, `matches` holds each follower with its match index. `archived` is the index after which the
        archive still needs the log. It is None on a member that is not the leader: such a member learns that index only
        from notices, but must keep the entries, because it may become the leader and then write the archive."""
        previous, self._progress = self._progress, {}
        needed = [*self._sending_to.values(), *self._awaited.values()]
        if archived is not None:
            needed.append(archived)
        for follower, match in matches:
            index, since = previous.get(follower, (-1, now))
            if match > index:
                index, since = match, now
            self._progress[follower] = index, since
            is_installing = match < index  # it has not acknowledged its snapshot yet
            is_progressing = now - since < (INSTALL_S if is_installing else STANDSTILL_S)
            if match >= committed or not is_progressing:
                self._catching_up.discard(follower)
            if is_progressing and follower not in self._sending_to and follower not in self._awaited:
                needed.append(index)
        self._catching_up &= self._progress.keys()
        self._locally_needed = min(needed, default=NOTHING)
        notices = self._valid_notices(now)
        self.is_catching_up = bool(self._sending_to or self._awaited or self._catching_up) or any(
            notice.receivers for notice in notices
        )
        if archived is None and not notices:
            return 0
        return min([self._locally_needed, *(notice.needed for notice in notices)])

    # Notices

    def notice(self, committed: Index, now: float) -> bytes | None:
        """Returns the notice to send to the other members now, or None.

        A notice holds the result of first_needed() and the IDs of the followers to which this member is sending a
        snapshot. ID 0 stands for a follower that has received its snapshot and is still catching up. A follower that
        has reached `committed` needs nothing."""
        if now < self._notice_due and not self._sending_to:
            return None
        self._notice_due = now + NOTICE_EVERY_S
        is_needed = bool(self._sending_to) or self._locally_needed < committed
        if not is_needed and not self._has_active_notice:
            return None
        self._has_active_notice = is_needed  # a final notice cancels the earlier ones
        receivers = [*self._sending_to, *([NOBODY] if self._catching_up else [])]
        return b"".join(map(_UINT64.pack, [self._locally_needed, *receivers]))

    def noticed(self, sender: NodeID, payload: bytes, now: float) -> None:
        """Records a notice from another member."""
        if payload and len(payload) % _UINT64.size == 0:
            needed, *receivers = (number for (number,) in _UINT64.iter_unpack(payload))
            self._notices[sender] = _Notice(needed, frozenset(receivers), now + NOTICE_VALID_S)

    def _valid_notices(self, now: float) -> list[_Notice]:
        return [notice for notice in self._notices.values() if now < notice.expires_at]
