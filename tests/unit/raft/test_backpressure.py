"""A node accepts no further entries while too many of its committed entries are unapplied."""

from random import Random

from raft import Config, Entry, HardState, RawNode, SnapshotMeta, membership
from raft.messages import AppendEntries, HeartbeatResponse

LEADER, FOLLOWER, TERM = 1, 2, 1


def follower():
    return RawNode(
        Config(FOLLOWER, log_backpressure_bytes=2500, max_log_bytes_in_memory=0),
        hard_state=HardState(TERM, 0, 1),
        snapshot=SnapshotMeta(1, TERM, membership.initial((1, 2, 3))),
        entries=[],
        applied=1,
        random=Random(1),
    )


def send_entries(node, *, are_committed):
    """Sends entries 2 to 10, of 1,000 bytes each, and makes the accepted ones durable."""
    for index in range(2, 11):
        entries, commit = [Entry(index, TERM, bytes(1000))], index if are_committed else 1
        node.step(AppendEntries(LEADER, FOLLOWER, TERM, index - 1, TERM, entries, commit))
    while node.has_ready():
        ready = node.ready()
        assert not any(message.reject for message in ready.messages_after_persist)
        node.persisted(ready.number)


def test_a_follower_ignores_appends_until_it_has_applied_its_backlog():
    node = follower()
    send_entries(node, are_committed=True)
    assert node.log.last_index == 4
    node.applied_to(4)
    assert node.ready().messages == [HeartbeatResponse(FOLLOWER, LEADER, TERM, 0)]
    node.step(AppendEntries(LEADER, FOLLOWER, TERM, 4, TERM, [Entry(5, TERM, b"x")], 5))
    assert node.log.last_index == 5


def test_uncommitted_entries_do_not_block_the_entry_that_commits_them():
    node = follower()
    send_entries(node, are_committed=False)
    assert node.log.last_index == 10
