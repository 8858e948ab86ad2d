"""Mutants of membership changes and snapshots. Each mutant injects a bug that a real store has had. Its docstring
starts with the bug's row in the catalogue of bugs (FOUND.md).
"""

from kvstore.member.replication import recovery
from raft import EntryKind, Raft, follower, leader, membership
from raft.log import RaftLog
from tests.simulation.mutants.patches import both, describe, edited, instead_of, replaced
from tests.simulation.raft import node as simulated
from tests.simulation.raft.node import SimulatedNode

snapshot_keeps_the_tail = edited(
    RaftLog.restore, "self._entries.clear()", "del self._entries[: index - self.stored]"
)
"""29: entries after an installed snapshot are kept, although they may conflict with it."""
change_while_another_is_pending = edited(leader.change_config, "log.conf_index > log.committed or ", "")
"""26: a second change is proposed before the first is committed."""
change_before_own_commit = edited(leader.change_config, "log.term(log.committed) != raft.term", "False")
"""26: a new leader changes the configuration before anything of its term is committed."""
active_when_committed = replaced(
    RaftLog, "conf", property(lambda self: self.conf_at(max(self.committed, self.configs[0][0])))
)
"""27: a configuration takes effect when it is committed, not when it is appended."""
configuration_not_rolled_back = edited(RaftLog._truncate_to, "self.configs[-1][0] > index", "False")
"""27: a truncated configuration stays in force."""
joint_never_left = edited(leader._config_committed, "conf.auto_leave", "False")
"""28: a joint configuration is never left."""


@instead_of(leader, "change_config")
def joint_left_at_once(original, raft, changes, context):
    """28: a joint configuration is left before it is committed."""
    last = original(raft, changes, context)
    if raft.conf.voters_outgoing:
        leader._append_config(raft, membership.leave_joint(raft.conf), b"")
    return last


commit_by_the_new_half = edited(leader.committed_index, "not conf.voters_outgoing", "True")
"""27: in a joint configuration a majority of the new voters is enough to commit."""
elected_by_the_new_half = replaced(
    membership, "vote_result", lambda conf, votes: membership._won(conf.voters, votes)
)
"""27: in a joint configuration a majority of the new voters is enough to elect."""
several_at_once_without_joint = edited(membership.apply_changes, "len(voters ^ old) <= 1", "True")
"""26: several voters change in one step, so that old and new majorities may not overlap."""
configuration_forgotten_at_restart = edited(RaftLog.__init__, "entry.index > conf_index", "False")
"""28: after a restart, configurations after the applied index are not read from the log."""
snapshot_with_the_newest_configuration = both(
    edited(SimulatedNode.state_at, "next(at", "next((*at[:2], self.raw.conf if self.raw else at[2])"),
    edited(leader._send_snapshot, "raft.log.conf_at(raft.log.applied)", "raft.conf"),
)
"""29: a snapshot has the newest configuration of the leader's log, not the one at the snapshot's index."""
snapshot_without_its_configuration = edited(RaftLog.restore, "(index, conf)", "(index, self.conf)")
"""29: installing a snapshot does not install its configuration."""
snapshot_acknowledged_before_it_is_durable = edited(
    follower.install, "raft.send_after_persist", "raft.messages.append"
)
"""32: a snapshot is acknowledged before it is on the disk."""
snapshot_lowers_commit = both(
    edited(RaftLog.restore, "index > self.committed", "True"),
    edited(
        follower.install, "meta.index <= log.committed", "False", "log.term(meta.index) == meta.term", "False"
    ),
)
"""29: a late snapshot replaces a newer log."""
learners_commit = edited(
    leader.committed_index, "_committed(conf.voters,", "_committed((*conf.voters, *conf.learners),"
)
"""34: learners count when an entry is committed."""
learners_elect = both(
    edited(membership.vote_result, "_won(conf.voters,", "_won((*conf.voters, *conf.learners),"),
    edited(membership.voters_of, "*conf.voters,", "*conf.voters, *conf.learners,"),
)
"""34: learners campaign and vote."""
new_member_taken_for_complete = edited(leader._append_config, "node == raft.id", "True")
"""34: a new member counts as if it had the whole log."""
removed_member_still_sent_to = edited(leader._append_config, "del raft.progress[node]", "pass")
"""33: a leader counts the acknowledgements of removed members."""
removed_leader_leads_on = edited(leader._config_committed, "transfer_to_longest_log(raft)", "pass")
"""33: a removed leader does not step down."""
removed_before_it_is_committed = replaced(
    Raft, "_may_campaign", lambda self: self.id in membership.voters_of(self.conf)
)
"""33: a node that is not in its newest configuration never campaigns, although that one may not be committed."""
demotion_forgets_the_old_vote = edited(
    membership.apply_changes, "voters_outgoing=conf.voters", "voters_outgoing=_row(old & voters)"
)
"""27: a voter that becomes a learner loses its vote in the old half of a joint configuration."""
commit_not_clamped_at_restart = edited(
    RaftLog.__init__, "self.committed = committed", "self.committed = self.last_index"
)
"""16: a restarted node has a commit index beyond its log."""


def log_kept_where_state_is_ahead():
    """31: after a restart the log is kept, although it does not reach the applied index of the state machine."""
    original = recovery.combine_log_and_state

    def combine_log_and_state(recovered, **state):
        start, log_replaced = original(recovered, **state)
        if not log_replaced:
            return start, False
        start_with_old_log, _ = original(
            recovered, applied=recovered.base_index, term=recovered.base_term, conf=state["conf"]
        )
        return start_with_old_log, False

    return [(each, "combine_log_and_state", combine_log_and_state) for each in (simulated, recovery)]


@instead_of(RaftLog, "_add_configs")
def no_op_taken_for_a_configuration(original, self, entries):
    """30: appending an entry again restores an older configuration."""
    before = self.configs[0]
    entries = list(entries)
    original(self, entries)
    if any(entry.kind == EntryKind.CONFIG for entry in entries) and len(self.configs) > 2:
        self.configs.append((self.configs[-1][0], before[1]))


describe(__name__)
