"""Mutants of log, commit and replication. Each mutant injects a bug that a real store has had. Its docstring starts
with the bug's row in the catalogue of bugs (FOUND.md).
"""

from raft import Raft, RawNode, follower, leader
from raft.log import RaftLog
from raft.progress import Progress
from tests.simulation.mutants.patches import both, describe, edited, replaced

append_acknowledged_before_persist = edited(
    follower.append, "raft.send_after_persist", "raft.messages.append"
)
"""35: entries are acknowledged before they are on the disk."""
older_term_committed_by_counting = edited(leader.maybe_commit, "raft.log.term(index) == raft.term and ", "")
"""11: the leader commits entries of earlier terms by counting (figure 3.7)."""
commit_beyond_the_message = edited(follower.append, "min(message.commit, last_new)", "message.commit")
"""12: a follower commits entries that the message did not cover: min(leader's commit, own last index)."""
match_goes_back = edited(Progress.accepted, "index <= self.match", "index == self.match")
"""13: an old response moves match backwards."""
shorter_append_erases = edited(
    RaftLog.try_append, "return last_new", "self._truncate_to(last_new); return last_new"
)
"""14: a late, shorter append truncates later entries."""
conflict_not_truncated = edited(RaftLog.try_append, "entry.index > self.base", "False")
"""14: conflicting entries of another term are not truncated."""
prev_not_checked = edited(
    RaftLog.try_append, "self.term(prev_index) != prev_term", "self.term(prev_index) is None"
)
"""15: an append is accepted without a check of the entry before it."""
self_counted_before_persist = both(
    edited(leader.own_entries_durable, "log.durable", "log.last_index"),
    edited(leader.append, "return ", "own_entries_durable(raft); return "),
)
"""35: the leader counts its own copy before it is on the disk."""
overwritten_entry_counted = edited(RaftLog.mark_durable, "self.term(last.index) != last.term or ", "")
"""18: a finished write counts although its entries were overwritten meanwhile (ABA)."""
committed_skipped = edited(RaftLog.next_committed, "return entries", "return entries[len(entries) > 2 :]")
"""19: paging through committed entries skips one."""
lost_append_never_resent = edited(leader.step, "progress.match < raft.log.last_index", "False")
"""17: a lost append is never sent again."""
commit_goes_back = edited(RaftLog.commit_to, "index <= self.committed", "index == self.committed")
"""12: a node adopts every commit index it is told, even a lower one."""
heartbeat_commits_too_far = edited(
    leader.broadcast_heartbeat, "min(raft.progress[node].match, raft.log.committed)", "raft.log.committed"
)
"""12: a heartbeat has the leader's commit index, although the follower may have other entries there."""
notice_commits_too_far = edited(leader.flush, "min(progress.match, committed)", "committed")
"""12: a commit notice has the leader's commit index, although the follower may have other entries there."""
majority_one_short = edited(leader._committed, "len(reached) // 2", "(len(reached) - 1) // 2")
"""11: half of an even number of voters counts as a majority."""
stale_acknowledgement_counted = edited(
    Raft.step, "< self.term:", "< self.term and not isinstance(message, AppendResponse):"
)
"""13: the leader counts acknowledgements of an older term."""
next_at_match = edited(Progress.become_probe, "self.next = self.match + 1", "self.next = max(1, self.match)")
"""13: next may be equal to match."""
rejection_not_heeded = replaced(Progress, "rejected", lambda self, index, retry_after: False)
"""17: a rejected append is sent again unchanged."""
window_never_freed = edited(Progress.accepted, "inflight and inflight[0][0] <= index", "False")
"""17: acknowledged messages are not removed from the flow-control window."""
probe_never_repeated = edited(leader.step, "progress.probe_sent = False", "")
"""17: after a lost probe, no other one is sent."""
lost_snapshot_waited_for = replaced(RawNode, "report_snapshot", lambda self, node_id, ok: None)
"""17: after a lost snapshot, no other one is sent."""
loss_check_without_probe = edited(leader._check_for_loss, "progress.become_probe()", "pass")
"""17: a follower whose lost entries are compacted by now gets no snapshot."""
overwritten_entries_not_written = edited(RaftLog._truncate_to, "self.writing = min(self.writing, index)", "")
"""18: entries that replace truncated ones are never given to the disk."""
truncation_keeps_durable = edited(RaftLog._truncate_to, "self.durable = min(self.durable, index)", "")
"""18: entries that replace truncated ones count as durable at once."""
committed_repeated = edited(
    RaftLog.next_committed, "entries[-1].index", "entries[-1].index - (len(entries) > 1)"
)
"""19: paging through committed entries returns one twice."""
own_disk_taken_for_done = edited(leader.own_entries_durable, "log.durable", "log.writing")
"""35: the leader counts entries whose write has begun."""
persisted_too_much = edited(RawNode.persisted, " and self._pending_writes[0].number <= number", "")
"""35: when one write finishes, all count as finished."""
commit_lost_at_truncation = both(
    edited(
        RaftLog.is_up_to_date,
        "(last_term, last_index) >= (self.last_term, self.last_index)",
        "last_term >= self.last_term",
    ),
    edited(RaftLog._truncate_to, "index >= self.committed", "True"),
)
"""16: a conflicting append truncates committed entries."""

describe(__name__)
