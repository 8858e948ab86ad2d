"""Decides whether a cluster can spare members. Everything that restarts, replaces or removes a member asks this module.
Pure.

A voter has caught up if it responds and has every entry that was committed when the question was asked. A smaller lag
in entries would prove nothing, because a few large entries can take minutes on a slow link. The leader takes this fact
from its followers' acknowledgments (Driver.caught_up), and a client from a linearizable read (kvstore/hosts/quorum.py).
"""

from collections.abc import Collection


def can_spare(
    member_ids: Collection[int], *, voters: Collection[int], caught_up: Collection[int], is_removal: bool
) -> bool:
    """Returns whether a quorum of caught-up voters remains while the members `member_ids` restart, or after they have
    been removed. A learner can always be spared."""
    staying = set(voters) - set(member_ids)
    if staying == set(voters):
        return True
    if not is_removal and len(voters) <= 2:
        # Such a cluster pauses during any restart, so waiting for a better moment helps only while a voter is behind.
        return set(voters) <= set(caught_up)
    voter_count = len(staying) if is_removal else len(voters)
    return len(staying & set(caught_up)) > voter_count // 2
