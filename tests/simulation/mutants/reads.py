"""Mutants of linearizable reads. Each mutant injects a bug that a real store has had. Its docstring starts with the
bug's row in the catalogue of bugs (FOUND.md).
"""

from raft import follower, leader
from raft.reads import LeaderReads, ReadState
from tests.simulation.mutants.patches import describe, edited, instead_of

read_without_a_round = edited(leader._start_reads, "membership.has_quorum(raft.conf, {raft.id})", "True")
"""21: a leader serves reads without confirming that it still leads."""
read_before_own_commit = edited(leader._start_reads, " or log.term(log.committed) != raft.term", "")
"""22: a new leader serves reads before it has committed an entry of its own term."""
read_round_reused = edited(LeaderReads.start, "self._last_number += 1", "self._last_number = 1")
"""23: every heartbeat round has the same number, so that an old response confirms a new read."""
one_answer_confirms = edited(
    LeaderReads.acknowledge, "membership.has_quorum(conf, {leader, *round_.acknowledged})", "True"
)
"""21: the response of one follower confirms a round in a cluster of any size."""
every_round_confirmed = edited(LeaderReads.acknowledge, "round_.number > number", "False")
"""23: a response to an old round also confirms newer ones."""


@instead_of(follower, "forward_read")
def follower_answers_by_itself(original, raft, context):
    """21: a follower serves a read at its own commit."""
    raft.read_states.append(ReadState(context, raft.log.committed))


read_at_applied = edited(leader._start_reads, "index = log.committed", "index = max(0, log.committed - 1)")
"""24: a read is served one index below the committed one."""
refused_read_served = edited(follower._finish_read, "message.ok", "True")
"""24: a follower serves a read that the asked node refused because it does not lead."""
learners_confirm = edited(
    LeaderReads.acknowledge, "*round_.acknowledged}):", "*round_.acknowledged}) or node in conf.learners:"
)
"""21: a response of a learner confirms a read."""

describe(__name__)
