"""A replay fails if its result differs from the checkpoints that the leader recorded. It needs no more space than
the leader's database.
"""

import os
import random
import re

import pytest

from kvstore.backup import archive_replay
from kvstore.backup.archive import NotArchived
from kvstore.backup.point_in_time import Moment, Position, replayed
from kvstore.member.archive import checkpoints, layout
from kvstore.member.archive.entries import with_commands
from kvstore.member.commands import NOTHING, Kind, decode_commands
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.archive.world import World, put, restored_state

KEY = bytes(range(32))


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, random.Random(1)).running() as world:
        yield world


def replay_wrongly(monkeypatch, rule):
    """Makes the replay apply the commands that `rule` returns for each command."""
    apply = archive_replay.Replay._apply

    def apply_wrongly(self, entry):
        if entry.data:
            entry = with_commands(entry, [new for old in decode_commands(entry.data) for new in rule(*old)])
        return apply(self, entry)

    monkeypatch.setattr(archive_replay.Replay, "_apply", apply_wrongly)


def ignoring(ignored):
    return lambda kind, payload: [NOTHING if kind == ignored else (kind, payload)]


def repeating_puts(kind, payload):
    return [(kind, payload)] * (2 if kind == Kind.PUT else 1)


def changing_values(kind, payload):
    return [(kind, payload.replace(b"right", b"wrong"))]


def workload(cluster):
    cluster.settle()
    for command in [
        (Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=1, TTL=60)),
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="alice")),
        (Kind.PUT, pb.PutRequest(key=b"a", value=b"right")),
        (Kind.COMPACT, pb.CompactionRequest(revision=2)),
        (Kind.PUT, pb.PutRequest(key=b"a", value=b"overwritten")),
        (Kind.PUT, pb.PutRequest(key=b"b", value=b"last")),
    ]:
        cluster.write(command)
        cluster.settle()
    return cluster


def base_count(world):
    return sum(path.endswith(".base") for path in world.store.files)


@pytest.mark.slow
@pytest.mark.parametrize("is_merged", [False, True], ids=["plaintext", "encrypted and merged"])
@pytest.mark.parametrize(
    ("rule", "difference"),
    [
        (ignoring(Kind.PUT), "the revision is 1 instead of 2"),
        (repeating_puts, "the revision is 3 instead of 2"),
        (changing_values, "the checksum"),
        (ignoring(Kind.LEASE_GRANT), "the checksum"),
        (ignoring(Kind.USER_ADD), "the checksum"),
        (ignoring(Kind.COMPACT), "the compaction revision is 0 instead of 2"),
    ],
)
def test_a_wrong_replay_rule_is_noticed(world, monkeypatch, rule, difference, is_merged):
    keys = [KEY] if is_merged else []
    cluster = workload(world.start(keys=keys))
    if is_merged:
        monkeypatch.setattr(layout, "MERGE_COUNT", 6)
        cluster.maintain("inspect", "tidy")
        assert sum(path.endswith(".log") for path in world.store.files) == 1
    archive = world.archive(keys)
    assert restored_state(Moment(archive)) == cluster.states[cluster.index]
    replay_wrongly(monkeypatch, rule)
    for target in ({}, {"revision": 3}, {"at_ms": cluster.written_at[cluster.index] - 1}):
        with pytest.raises(NotArchived, match=f"does not reproduce .* {difference}") as raised:
            restored_state(Moment(archive, **target))
    position = Position.parse(re.search(r"--position (\S+),", str(raised.value))[1])
    assert restored_state(Moment(archive, position=position)) == cluster.states[position.last]


@pytest.mark.parametrize(
    ("is_old", "rule"), [(True, repeating_puts), (False, repeating_puts), (False, ignoring(Kind.PUT))]
)
def test_files_of_earlier_releases_are_checked_by_their_revisions(world, monkeypatch, is_old, rule):
    monkeypatch.setattr(checkpoints, "observed", lambda machine: ())
    workload(world.start(is_old=is_old))
    replay_wrongly(monkeypatch, rule)
    with pytest.raises(NotArchived, match="the revision is"):
        restored_state(Moment(world.archive()))


def test_an_election_takes_no_base_snapshot(world):
    cluster = workload(world.start())
    put(cluster, b"not archived yet")
    cluster.elect(restart=True)
    cluster.settle()
    assert base_count(world) == 1 and cluster.behind_s() == 0


def test_a_state_that_changed_outside_the_log_gets_a_base_snapshot(world):
    cluster = workload(world.start())
    before = Position(cluster.history, cluster.index)
    # This simulates a repair that discards the old versions of all keys.
    cluster.machine.keyspace.compact_revision = cluster.machine.revision
    for _ in range(2):  # The first leader stops before it has taken the base snapshot.
        cluster.elect(restart=True)
        cluster.upload()
        cluster.maintain("inspect")
        assert cluster.behind_s() > 0
    read_and_put = [
        pb.RequestOp(request_range=pb.RangeRequest(key=b"a", revision=3)),
        pb.RequestOp(request_put=pb.PutRequest(key=b"rejected")),
    ]
    cluster.write((Kind.TXN, pb.TxnRequest(success=read_and_put)))
    cluster.upload()
    with pytest.raises(NotArchived, match="does not reproduce"):
        restored_state(Moment(world.archive()))
    cluster.settle()
    assert base_count(world) == 2 and cluster.behind_s() == 0
    assert restored_state(Moment(world.archive())) == cluster.states[cluster.index]
    assert restored_state(Moment(world.archive(), position=before)) == cluster.states[before.last]


@pytest.mark.slow
def test_a_replay_frees_compacted_versions(world):
    cluster = world.start()
    cluster.settle()
    for number in range(200):
        put(cluster, b"%d" % number * 20_000)
        if number % 20 == 19:
            cluster.write((Kind.COMPACT, pb.CompactionRequest(revision=cluster.machine.revision)))
            cluster.machine.flush()
            while cluster.machine.turn():
                pass
    cluster.upload()
    with replayed(Moment(world.archive()), str(world.directory), lambda *_: None) as (machine, _):
        assert machine.revision == cluster.machine.revision
        assert (
            os.path.getsize(machine.database.path)
            <= 1.2 * os.path.getsize(cluster.machine.database.path)
            < 5 << 20
        )
