"""The types of the messages that members exchange besides Raft's own. The numbers are on the wire: never reuse one."""

from collections.abc import Callable
from enum import IntEnum

NoticeHandler = Callable[[int, bytes], None]
"""Handles a one-way message, given the sender's id and the payload."""
RequestHandler = Callable[[bytes, Callable[[bytes | None], None]], None]
"""Handles a request, given the payload and the function that sends its one response."""


class PeerMessage(IntEnum):
    """Each comment gives the payload, and for a request also the response."""

    FORWARD = 1  # a batch for the leader to propose
    RENEW = 2  # lease id -> its TTL after a renewal
    REMAINING = 3  # lease id -> its remaining TTL
    CHANGE_MEMBERS = 16  # MemberChange -> MemberChanged
    REMOVED = 17  # empty: the receiver was removed from the cluster
    FOLLOWER_NEEDS = 18  # see FollowerNeeds.notice()
    COMPARE = 19  # for the numbers 19 to 21, 23, 25 and 26, see state_comparison.py
    STATE = 20
    DIFFERENT = 21
    ARCHIVE_STATUS = 22  # the restorable index and the leader's wall clock
    REPLACING = 23
    BAD_COPY = 24  # empty: the copy of the database that the receiver sent was corrupt
    COPY_STATE = 25
    CONFIRMED = 26
    RENEWALS_DELAYED = 27  # f32: the seconds for which the leader should pause lease expiry
    RECEIVING = 28  # empty: a large message from the receiver, the leader, is still arriving
    # u32: the number of instances that the sender, the leader, keeps beyond their deadline
    HELD_INSTANCES = 29
    APPLIED = 30  # see lag.py
    LATE_HOSTS = 31  # u32 each: the hosts that the sender, the leader, counts as late during an expiry hold
    ROLL_CALL = 32  # empty: the sender, the leader, asks which announcers are alive
    PING = 41  # empty -> the receiver's total delay (member_delays.py) as f32
    HASH_KV = 42  # revision u64 -> checksum u32 and compaction revision u64, or empty
    OVERVIEW = 43  # time of the last known sample u32 -> overview.MARK and an OverviewResponse
    PREPARE_DELETIONS = 44  # PrepareDeletions -> empty, once they are prepared
    HAS_LINK = 45  # member id u64 -> the byte 1 if that member responds to the receiver, or empty
    INVITE = 0xFF00  # a ticket u64 with which to dial the sender on the channel "fetch"
    BARRIER = 0xFF01  # empty -> empty, once all earlier data on the connection has been read
