"""Members detect a corrupt database before they serve its data, and repair it automatically.

A database that is intact but differs from those of the other members is detected by comparison with them."""

import contextlib
import os
import re
import shutil
import subprocess
import sys

import grpc
import pytest

from kvstore.member.replication.repair import DIFFERENT, mark
from kvstore.member.state.encoding.checksums import CHECK_SIZE, load_sums, store_sums, sum_of, with_check
from kvstore.member.state.encoding.records import HISTORY, KEYS, KV_AT, MEMBERS
from kvstore.member.state.storage.process import open_environment, open_tables, store_latest
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import MemberRecord
from tests.integration.cluster.short_log import put_until_trimmed, shorten_log
from tests.support.http import fetch
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

COPIED = "replaced the damaged database by a copy from another member"
REBUILT = "the state is rebuilt from the log"


def database_of(member):
    (database,) = member.data_dir.rglob("state.mdb")
    return database


@contextlib.contextmanager
def open_database(member):
    """Opens the database of a stopped member, and yields a write transaction and the tables."""
    env = open_environment(str(database_of(member)), map_bytes=1 << 30, sync=True)
    tables = open_tables(env, create=True)
    with env.begin(write=True) as txn:
        yield txn, tables
    env.close()


def damage(member, before, after):
    """Overwrites every occurrence of `before` in the database file with `after`, in place. The member may be
    running."""
    database = database_of(member)
    offsets = [match.start() for match in re.finditer(before, database.read_bytes())]
    assert offsets and len(before) == len(after)
    with database.open("r+b") as file:
        for at in offsets:
            file.seek(at)
            file.write(after)


def alter(member, key, before, after):
    """Changes the value of a key in the database of a stopped member, and updates the checksums to match."""
    with open_database(member) as (txn, tables):
        record = txn.get(key, db=tables[KEYS])[:-CHECK_SIZE]
        sums = load_sums(txn, tables)
        changed = {key: with_check(record.replace(before, after))}
        store_latest(txn, tables, changed, {}, sums)
        store_sums(txn, tables, sums)


def read_local(member, key):
    """Returns the value in this member's local state."""
    return member.calls.range(key, serializable=True).kvs[0].value


@pytest.mark.slow
def test_damaged_databases_are_rebuilt_from_the_logs():
    """The repair works even if the databases of all members are corrupt."""
    with running_cluster(size=3) as cluster:
        cluster.leader().calls.put(b"k", b"good value")
        cluster.wait_equal()
        for member in cluster.members:
            member.stop()
            damage(member, b"good value", b"evil value")
        for member in cluster.members:
            member.start()
        cluster.wait_ready()
        cluster.wait_equal()
        assert [read_local(member, b"k") for member in cluster.members] == [b"good value"] * 3
        assert all(member.has_logged(REBUILT) for member in cluster.members)


def test_damaged_database_is_replaced_by_a_copy_from_another_member():
    """The log has been trimmed, so the database cannot be rebuilt from it."""
    with running_cluster(size=3, flags=["--snapshot-count=50"], prepare=shorten_log) as cluster:
        leader = cluster.leader()
        leader.calls.put(b"k", b"good value")
        victim = next(member for member in cluster.members if member is not leader)
        put_until_trimmed(victim)
        victim.stop()
        damage(victim, b"good value", b"evil value")
        leader.calls.put(b"meanwhile", b"1")
        victim.serve()
        cluster.wait_equal()
        assert read_local(victim, b"k") == b"good value"
        assert victim.has_logged(COPIED)
        assert len(cluster.hashes()) == 1
        # An operator follows etcd's guide for a corrupt member: raise the alarm, and move the snap directory away.
        corrupt = {"memberID": victim.status().header.member_id, "alarm": pb.AlarmType.CORRUPT}
        victim.calls("Maintenance/Alarm", pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, **corrupt))
        victim.stop()
        (victim.data_dir / "member/snap").rename(victim.data_dir / "moved")
        victim.serve()
        assert sum(line["msg"] == COPIED for line in victim.log_lines()) == 2


@pytest.mark.deep
def test_a_snapshot_is_not_sent_again_while_it_is_checked():
    """Starting the process that checks the snapshot takes longer than a heartbeat interval."""
    flags = [
        "--snapshot-count=50",
        "--heartbeat-interval=10",
        "--election-timeout=2000",
    ]
    with running_cluster(size=3, flags=flags, prepare=shorten_log) as cluster:
        leader = cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        follower.stop()
        put_until_trimmed(leader)
        follower.serve()
        cluster.wait_equal()
        assert sum(line["msg"] == "received a snapshot" for line in follower.log_lines()) == 1


@pytest.mark.slow
def test_a_missing_truncated_or_stale_database_is_replaced(tmp_path):
    with running_cluster(size=3, flags=["--snapshot-count=50"], prepare=shorten_log) as cluster:
        leader = cluster.leader()
        victim = next(member for member in cluster.members if member is not leader)
        victim.stop()
        database = database_of(victim)
        stale_database = database.read_bytes()
        victim.serve()
        leader.calls.put(b"k", b"good value")
        put_until_trimmed(victim)
        for count, damage_database in enumerate(
            (
                database.unlink,
                lambda: os.truncate(database, 3 * 4096),
                lambda: database.write_bytes(stale_database),
            ),
            1,
        ):
            victim.stop()
            damage_database()
            victim.serve()
            cluster.wait_equal()
            assert read_local(victim, b"k") == b"good value"
            assert sum(line["msg"] == COPIED for line in victim.log_lines()) == count


@pytest.mark.slow
@pytest.mark.parametrize("how", ["prefix", "history", "http"])
def test_every_kind_of_read_starts_a_repair(how):
    with running_cluster() as cluster:
        (member,) = cluster.members
        revision = member.calls.put(b"k", b"good value").header.revision
        member.calls.put(b"l", b"other")
        member.stop()
        member.serve()
        damage(member, b"good value", b"evil value")
        with contextlib.suppress(grpc.RpcError):
            if how == "http":
                fetch(f"http://{member.endpoint}/v3/kv/range", b'{"key": "aw==", "range_end": "bQ=="}')
            else:
                member.calls.range(b"k", range_end=b"m", revision=revision if how == "history" else 0)
        wait_for(lambda: member.has_logged(REBUILT), "the repair")
        member.wait_ready()
        assert read_local(member, b"k") == b"good value"


@pytest.mark.deep
def test_a_snapshot_comes_from_another_member_if_the_first_is_corrupt(tmp_path):
    backup = tmp_path / "backup.db"
    with running_cluster(size=3) as cluster:
        victim = cluster.members[0]
        victim.calls.put(b"k", b"good value")
        victim.stop()
        victim.serve()
        damage(victim, b"good value", b"evil value")
        endpoints = ",".join(member.endpoint for member in cluster.members)
        assert run_kvctl(["--endpoints", endpoints, "snapshot", "save", str(backup)])[0] == 0
        assert b"good value" in backup.read_bytes()
        assert victim.has_logged("a database snapshot failed")
        wait_for(lambda: victim.has_logged(REBUILT), "the repair")


def test_a_corrupt_data_directory_is_saved_only_as_a_last_resort(tmp_path):
    backup = tmp_path / "backup.db"
    with running_cluster() as cluster:
        (member,) = cluster.members
        member.calls.put(b"k", b"good value")
        member.calls.put(b"l", b"intact value")
        member.stop()
        damage(member, b"good value", b"evil value")
        status, _, error = run_kvctl(["snapshot", "save", str(backup), "--data-dir", str(member.data_dir)])
    assert status == 1 and f"restore {backup}.corrupt with --skip-hash-check".encode() in error, error
    assert [path.name for path in tmp_path.iterdir()] == ["backup.db.corrupt"]
    restore = ["snapshot", "restore", f"{backup}.corrupt", "--data-dir", str(tmp_path / "new")]
    assert run_kvctl(restore)[0] == 1
    assert run_kvctl([*restore, "--skip-hash-check"])[0] == 0
    assert b"intact value" in (tmp_path / "new/member/db/state.mdb").read_bytes()


def with_corrupt_history(cluster):
    """Stops the only member, and corrupts an overwritten value in its history. Returns the member and the revision of
    that value."""
    (member,) = cluster.members
    revision = member.calls.put(b"k", bytes(9000) + b"replaced value").header.revision
    member.calls.put(b"k", b"current value")
    put_until_trimmed(member)
    member.stop()
    damage(member, b"replaced value", b"corrupted data")
    return member, revision


@pytest.mark.slow
def test_only_the_operator_discards_a_corrupt_history():
    with running_cluster(prepare=shorten_log) as cluster:
        member, revision = with_corrupt_history(cluster)
        command = ["discard-history", "--data-dir", str(member.data_dir)]
        assert b"has not asked for it" in run_kvctl(command)[2]
        corrupt = database_of(member).read_bytes()
        for _ in range(2):
            member.start()
            assert member.wait_exit() == 1
        assert f"`kvctl {' '.join(command)}`" in member.log_tail()
        assert database_of(member).read_bytes() == corrupt
        assert [run_kvctl(command)[0] for _ in range(2)] == [0, 1]
        member.serve()
        assert read_local(member, b"k") == b"current value"
        with pytest.raises(grpc.RpcError, match="compacted"):
            member.calls.range(b"k", revision=revision)


@pytest.mark.slow
def test_a_repair_reports_a_full_disk_and_loses_nothing_once_there_is_room(tmp_path):
    require_root("mount a small file system")
    with running_cluster(prepare=shorten_log) as cluster:
        (member,) = cluster.members
        revision = member.calls.put(b"key", b"old value").header.revision
        member.calls.put(b"key", b"new value")
        member.calls.put_all((b"large/%d" % number, bytes(100_000)) for number in range(100))
        put_until_trimmed(member)
        member.stop()
        with open_database(member) as (txn, tables):
            txn.put(b"key", txn.get(b"key", db=tables[KEYS]).replace(b"new", b"bad"), db=tables[KEYS])
        directory = database_of(member).parent
        shutil.move(directory, tmp_path / "db")
        directory.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "none", directory], check=True)
        try:
            shutil.copy(tmp_path / "db/state.mdb", directory)
            member.start()
            assert member.wait_exit() == 1
            assert "No space left on device" in member.lines[-1] and "make room" in member.lines[-1]
            subprocess.run(["mount", "-o", "remount,size=64m", directory], check=True)
            member.serve()
            assert member.calls.range(b"key", revision=revision).kvs[0].value == b"old value"
        finally:
            member.stop()
            subprocess.run(["umount", "--lazy", directory], check=True)


def force_database_copy(cluster, prepare):
    """Stops a member, marks its database as different from the others, and checks that it fetches a copy on restart.
    `prepare` is called with the stopped member."""
    victim, other, _ = cluster.members
    wait_for(lambda: victim.has_logged("ready to serve client requests"), "the member is ready")
    other.calls.put(b"k", b"good value")
    cluster.wait_equal()
    victim.stop()
    mark(str(database_of(victim)), DIFFERENT)
    prepare(victim)
    victim.serve()
    assert read_local(victim, b"k") == b"good value"


@pytest.mark.deep
@pytest.mark.parametrize("offset", ["16", "8202"], ids=["copy cannot be sent", "corruption is found later"])
def test_another_copy_is_taken_if_the_first_is_damaged(tmp_path, monkeypatch, offset):
    flip_file = tmp_path / "flip"
    monkeypatch.setenv("FLIP", str(flip_file))
    program = (sys.executable, "-m", "tests.integration.crash.flipped_copies")
    with running_cluster(size=3, prepare=lambda member: setattr(member, "program", program)) as cluster:
        force_database_copy(cluster, lambda victim: flip_file.write_text(offset))
        assert not flip_file.exists()


@pytest.mark.deep
def test_a_copy_is_fetched_although_the_database_lists_outdated_members():
    def change_other_member_ids(victim):
        (victim.data_dir / "member/members").unlink()  # the file is also missing after an upgrade
        with open_database(victim) as (txn, tables):
            for key, encoded_record in list(txn.cursor(tables[MEMBERS])):
                record = MemberRecord.FromString(encoded_record)
                record.member.ID += record.member.name != victim.name
                txn.put(key, record.SerializeToString(), db=tables[MEMBERS])

    with running_cluster(size=3) as cluster:
        force_database_copy(cluster, change_other_member_ids)


@pytest.mark.slow
def test_damage_to_a_running_member_is_not_served():
    """The member restarts automatically and repairs its database."""
    with running_cluster(size=3) as cluster:
        victim = next(member for member in cluster.members if member is not cluster.leader())
        victim.calls.put(b"k", b"good value")
        for member in cluster.members:  # restart, so that the members read the value from LMDB
            member.stop()
            member.start()
        cluster.wait_ready()
        damage(victim, b"good value", b"evil value")

        def is_repaired():
            with contextlib.suppress(grpc.RpcError):
                assert read_local(victim, b"k") == b"good value"
                return True

        wait_for(is_repaired, "the right value")
        assert victim.has_logged(REBUILT)
        cluster.wait_equal()


@pytest.mark.slow
def test_member_that_differs_takes_a_copy():
    with running_cluster(size=3, prepare=shorten_log) as cluster:
        leader = cluster.leader()
        leader.calls.put(b"k", b"good value")
        cluster.wait_equal()
        victim = next(member for member in cluster.members if member is not leader)
        victim.stop()
        alter(victim, b"k", b"good", b"evil")
        victim.serve()
        leader.calls.put(b"more", b"1")
        wait_for(lambda: victim.has_logged(COPIED), "the copy")
        victim.wait_ready()
        assert read_local(victim, b"k") == b"good value"
        cluster.wait_equal()
        assert all(member.is_running for member in cluster.members)
        (log_line,) = [
            line for line in leader.log_lines() if line["msg"] == "a member's data differ from the others'"
        ]
        assert log_line["member"] == f"{victim.status().header.member_id:x}"


def flip_history_bit(member):
    """Flips one bit of the last record in the history of a stopped member, and updates the table's checksum to
    match."""
    with open_database(member) as (txn, tables):
        cursor = txn.cursor(tables[HISTORY])
        assert cursor.last()
        position, record = bytes(cursor.key()), bytearray(cursor.value())
        assert len(record) > KV_AT
        sums = load_sums(txn, tables)
        sums[HISTORY] -= sum_of([(position, record)])
        record[-1] ^= 1
        txn.put(position, bytes(record), db=tables[HISTORY])
        sums[HISTORY] += sum_of([(position, record)])
        store_sums(txn, tables, sums)


def alarms(member):
    return member.calls("Maintenance/Alarm", pb.AlarmRequest()).alarms


@pytest.mark.slow
def test_leader_reports_the_corrupt_member_and_the_initial_check_refuses_it():
    with running_cluster(size=3, flags=["--experimental-corrupt-check-time=300ms"]) as cluster:
        leader = cluster.leader()
        for number in range(20):
            leader.calls.put(b"k%d" % number, b"value")
        cluster.wait_equal()
        victim = next(member for member in cluster.members if member is not leader)
        status = victim.status()
        victim.stop()
        flip_history_bit(victim)
        victim.start()
        expected = [(status.header.member_id, pb.AlarmType.CORRUPT)]
        wait_for(
            lambda: [(alarm.memberID, alarm.alarm) for alarm in alarms(cluster.leader())] == expected,
            "the alarm of the member that differs",
        )
        with pytest.raises(grpc.RpcError) as rejection:
            leader.calls.put(b"k", b"more")
        assert rejection.value.details() == "etcdserver: corrupt cluster"
        assert rejection.value.code() == grpc.StatusCode.DATA_LOSS
        victim.stop()
        victim.start("--experimental-initial-corrupt-check")
        assert victim.wait_exit() == 1
        (line,) = [line for line in victim.log_lines() if line["msg"] == "member stopped"]
        assert "found data inconsistency with peers" in line["error"]
        healthy = next(member for member in cluster.members if member not in (leader, victim))
        healthy.stop()
        healthy.start("--feature-gates=InitialCorruptCheck=true")
        wait_for(
            lambda: healthy.has_logged("initial corruption checking passed; no corruption"),
            "the initial check",
        )
