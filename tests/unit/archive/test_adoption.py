"""A restore that uses the replayed database directly (adopts it) gives the same state as a restore that converts the
database to a snapshot file first.
"""

import random
from contextlib import closing
from dataclasses import replace

import pytest

from kvstore.backup import archive_replay
from kvstore.backup.point_in_time import Moment, save
from kvstore.backup.restore import Choices, restore
from kvstore.member.archive import maintenance
from kvstore.member.commands import Kind
from kvstore.member.state.encoding import records
from kvstore.member.state.encoding.checksums import SUMS_KEY
from kvstore.member.state.encoding.large_records import SPLIT_VERSION
from kvstore.member.state.encoding.long_keys import TREE_VERSION
from kvstore.member.state.machine import MAP_BYTES
from kvstore.member.state.storage import file_checksum, process
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.verification import check_database
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.quota_pb2 import QuotaSetRequest
from tests.support.depth import scaled
from tests.unit.archive.life_cycle import random_commands
from tests.unit.archive.world import World, put, restored_state, state_of
from tests.unit.backup.round_trip import UNCHANGED, readable, restore_file, settings_for
from tests.unit.state.harness import hash_kv, open_machine


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, random.Random(1)).running() as world:
        yield world


def contents(directory):
    """Returns the rows of the small tables, the readable versions and the hash. It also runs the full database
    check, which a member skips when it starts from a restored directory.
    """
    path = str(directory / "member/db/state.mdb")
    assert file_checksum.is_unchanged(path)
    with closing(process.open_environment(path, map_bytes=MAP_BYTES, sync=False)) as env:
        tables, commits = process.open_tables(env, create=False), env.info()["last_txnid"]
        check_database(env, tables)
        assert env.info()["last_txnid"] == commits, "the check has repaired the database"
        with closing(Reader(env, tables)) as reader:
            rows = [dict(reader.table(number)) for number in range(records.META, records.CHANGES + 1)]
    del rows[0][SUMS_KEY]
    machine = open_machine(directory / "member/db")
    state = rows, readable(machine), hash_kv(machine)
    machine.abandon()
    return state


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(8)))
def test_same_state_as_through_a_snapshot(world, seed):
    rng, cluster = random.Random(seed), world.start()
    cluster.write((Kind.QUOTA_SET, QuotaSetRequest(prefix=b"k", keys_max=1000)))
    cluster.write((Kind.USER_ADD, pb.AuthUserAddRequest(name="alice")))
    for step in range(30):
        cluster.write(*random_commands(rng))
        if rng.random() < 0.1:
            cluster.write((Kind.COMPACT, pb.CompactionRequest(revision=cluster.machine.revision)))
        if step == 3 * seed % 30:
            cluster.settle()
    cluster.write(
        (Kind.ALARM, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE, memberID=1))
    )
    cluster.settle()
    moment, choices = Moment(world.archive()), UNCHANGED if seed % 2 else Choices()
    snapshot, converted_dir, adopted_dir = world.path(), world.path(), world.path()
    save(moment, str(snapshot))
    expected = restore(str(snapshot), settings_for(converted_dir), choices)
    result = restore(moment, settings_for(adopted_dir), choices)
    assert replace(result.loaded, finished_compaction=0) == replace(expected.loaded, finished_compaction=0)
    assert contents(adopted_dir) == contents(converted_dir)


def test_the_cluster_id_depends_on_the_state_and_not_on_the_base_snapshot(world):
    def cluster_id(**target):
        return restore(Moment(world.archive(), **target), settings_for(world.path()), Choices()).cluster_id

    cluster = world.start()
    cluster.settle()
    cluster.write((Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=1, TTL=60)))
    put(cluster, b"first")
    put(cluster, b"second")
    cluster.settle()
    from_first_base, earlier = cluster_id(), cluster_id(revision=2)
    cluster.machine.flush()
    cluster.archiver.maintenance.base_from = 0
    cluster.archiver.maintenance.take_base(cluster.archiver.writer.session)
    assert sum(path.endswith(".base") for path in world.store.files) == 2
    assert cluster_id() == from_first_base != earlier


def test_a_base_snapshot_of_many_blocks_is_decompressed_in_order(world, monkeypatch):
    monkeypatch.setattr(maintenance, "BLOCK_BYTES", 1000)
    cluster = world.start(keys=[bytes(32)])
    put(cluster, world.rng.randbytes(50_000))
    cluster.machine.flush()
    cluster.settle()
    assert restored_state(Moment(world.archive([bytes(32)]))) == cluster.states[cluster.index]


def test_split_records_stay_readable(world):
    cluster = world.start()
    cluster.settle()
    put(cluster, b"large" * 2000)
    cluster.settle()
    _, machine = restore_file(Moment(world.archive()), world.path())
    assert machine.feature_version == SPLIT_VERSION and state_of(machine) == cluster.states[cluster.index]
    machine.abandon()


@pytest.mark.parametrize("is_in_base", [False, True])
def test_long_keys_with_a_common_prefix_stay_readable(world, is_in_base):
    cluster = world.start()
    if not is_in_base:
        cluster.settle()
    for number in range(5):
        cluster.write((Kind.PUT, pb.PutRequest(key=b"k" * 600 + b"%d" % number, value=b"v")))
    cluster.machine.flush()
    cluster.settle()
    _, machine = restore_file(Moment(world.archive()), world.path())
    assert machine.feature_version == TREE_VERSION and state_of(machine) == cluster.states[cluster.index]
    machine.abandon()


def test_records_that_the_archiver_has_checked_are_not_checked_again(world, monkeypatch):
    cluster = world.start()
    put(cluster, b"value")
    cluster.machine.flush()
    cluster.settle()
    for module in (archive_replay, process):
        monkeypatch.setattr(module, "check_database", lambda *_: pytest.fail("the records were checked"))
    assert restore(Moment(world.archive()), settings_for(world.path()), Choices()).loaded.keys == 1
