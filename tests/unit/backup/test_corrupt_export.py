"""Exporting a corrupt database either fails or gives the same snapshot as the intact database."""

import random
import shutil
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvstore.member.commands import Kind
from kvstore.member.snapshot.export_process import save
from kvstore.member.state.encoding import records
from kvstore.member.state.encoding.checksums import SUMS_KEY, Damaged
from kvstore.member.state.encoding.large_records import SPLIT_VERSION
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import open_environment, open_tables
from kvstore.pb.etcdserverpb_pb2 import AlarmRequest, AlarmType, AuthRoleAddRequest, Member
from kvstore.pb.internal_pb2 import MemberRecord
from kvstore.pb.quota_pb2 import QuotaSetRequest
from raft import ConfState, membership
from tests.support.depth import scaled
from tests.unit.archive.life_cycle import random_commands
from tests.unit.state.harness import MAP_BYTES, Replica


def new_database(directory, feature_version, is_compacting=False):
    """Returns the path of a closed database that has entries in every table that a snapshot reads."""
    replica, rng = Replica(directory), random.Random(0)
    member = MemberRecord(member=Member(ID=1, name="m"), data_id=1, level=feature_version)
    replica.log.append(b"")
    replica.machine.apply_config(1, 1, membership.encode(ConfState((1,))), members=[1], added=[member])
    replica.machine.flush()
    for _ in range(10):
        replica.apply(*random_commands(rng))
        replica.put(b"large", rng.randbytes(5_000))
    replica.grant(9)
    replica.do(Kind.QUOTA_SET, QuotaSetRequest(prefix=b"p/", keys_max=2))
    replica.do(Kind.ROLE_ADD, AuthRoleAddRequest(name="reader"))
    if is_compacting:
        replica.compact(replica.machine.revision - 10)
    replica.do(Kind.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=AlarmType.NOSPACE))
    replica.machine.flush()
    replica.machine.abandon()
    return Path(directory) / DATABASE


@contextmanager
def writing(database):
    with closing(open_environment(str(database), map_bytes=MAP_BYTES, sync=False)) as env:
        tables = open_tables(env, create=False)
        with env.begin(write=True) as txn:
            yield txn, tables


def exported(database):
    path = database.with_suffix(".snapshot")
    path.unlink(missing_ok=True)
    save(str(database), str(path))
    return path.read_bytes()


@pytest.mark.parametrize("is_compacting", [False, True])
@pytest.mark.parametrize(
    "name", ["history", "bodies", "meta", "leases", "members", "alarms", "auth", "quotas"]
)
def test_a_flipped_bit_or_a_lost_entry_never_changes_a_snapshot(tmp_path, name, is_compacting):
    original = new_database(tmp_path / "db", SPLIT_VERSION, is_compacting)
    expected, rng, detected = exported(original), random.Random(name), 0
    for _ in range(scaled(12)):
        copy = shutil.copy(original, tmp_path / "copy.mdb")
        with writing(copy) as (txn, tables):
            table = tables[records.TABLES.index(name.encode())]
            key, value = rng.choice(list(txn.cursor(table)))
            if value and rng.random() < 0.8:
                flipped = bytearray(value)
                flipped[rng.randrange(len(value))] ^= 1 << rng.randrange(8)
                txn.put(key, bytes(flipped), db=table)
            else:
                txn.delete(key, db=table)
        try:
            assert exported(copy) == expected
        except Damaged:
            detected += 1
    assert detected


def test_format_1_is_verified_unless_it_has_no_checksums(tmp_path):
    database = new_database(tmp_path / "db", SPLIT_VERSION - 1)
    with writing(database) as (txn, tables):
        key, value = next(iter(txn.cursor(tables[records.QUOTAS])))
        txn.put(key + b"changed", value, db=tables[records.QUOTAS])
    with pytest.raises(Damaged, match="the table quotas"):
        exported(database)
    with writing(database) as (txn, tables):
        txn.delete(SUMS_KEY, db=tables[records.META])
    assert b"changed" in exported(database)


def test_the_abort_timer_does_not_kill_a_process_that_has_finished(tmp_path):
    """With an interval of 1 ms, a timer that is still armed fires while the interpreter shuts down."""
    program = "from kvstore.member.snapshot import export_process as p; p._CHECK_EVERY_S = 0.001; p.main()"
    command = [sys.executable, "-c", program, "hash", new_database(tmp_path, SPLIT_VERSION), str(MAP_BYTES)]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, b"")
