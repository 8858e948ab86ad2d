"""After a takeover, kvstore serves only data that it has verified.

kvstore copies etcd's database, replays etcd's log onto the copy, and compares the result with etcd's database. Log
entries that the database does not yet contain are accepted only if their effect in etcd is certain.
"""

import contextlib
import sys

import pytest

from kvstore.etcd_db import member_dir, schema, wal
from kvstore.etcd_db.reader import Database
from kvstore.etcd_db.writer import write_database
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.cutover import ETCD, ETCDCTL
from tests.support.etcd.snapshots import output_of, populate, restore
from tests.support.programs import run_kvctl
from tests.support.successors import CAUGHT_UP, with_server
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.programs import KVCTL, clean_environment
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

WRONG_RULE = """
import sys
from kvstore.__main__ import main
from kvstore.backup import replay_etcd

right = replay_etcd._normalized
replay_etcd._normalized = lambda index, name, payload, ttl: right(index, name, payload.replace(b"100", b"999"), ttl)
sys.exit(main())
"""
"""Runs kvstore with a replay rule that produces wrong values at the correct revisions."""
WRONG_IMPORT = """
import sys
from kvstore.__main__ import main
from kvstore.backup import import_etcd

import_etcd._Loader._load_users = lambda self: None
sys.exit(main())
"""
"""Runs kvstore with an importer that skips users and roles."""
COPIED_AGAIN = "copying etcd's database again"


@contextlib.contextmanager
def etcd_and_successor(*flags, script=""):
    with running_cluster(ETCD, flags=[*QUICK_ELECTIONS, *flags]) as cluster:
        (etcd,) = cluster.members
        kvstore = with_server("kvstore", etcd)
        if script:
            kvstore.command = [sys.executable, "-c", script, *kvstore.command[1:]]
        with contextlib.closing(kvstore):
            yield etcd, kvstore


def save_snapshot(etcd):
    output_of(ETCDCTL, f"--endpoints={etcd.endpoint}", "snapshot", "save", f"{etcd.data_dir}/snapshot.db")


def follow(etcd, kvstore):
    save_snapshot(etcd)
    kvstore.start()
    wait_for(lambda: kvstore.has_logged(CAUGHT_UP), kvstore.log_tail)


def values(member):
    member.wait_ready()
    return {kv.key: kv.value for kv in member.calls.range_all().kvs}


def test_a_wrong_replay_rule_is_noticed():
    with etcd_and_successor(script=WRONG_RULE) as (etcd, kvstore):
        follow(etcd, kvstore)
        etcd.calls.put(b"balance", b"100")
        etcd.stop()
        assert values(kvstore) == {b"balance": b"100"}
        assert "the key 'balance' differs at revision 2" in kvstore.log_path.read_text()


def test_a_wrong_copy_of_the_database_is_refused():
    with etcd_and_successor(script=WRONG_IMPORT) as (etcd, kvstore):
        etcd.calls("Auth/RoleAdd", pb.AuthRoleAddRequest(name="lost"))
        etcd.stop()
        kvstore.start()
        assert kvstore.wait_exit() == 1
        assert "role 'lost' exists on only one side" in kvstore.log_tail()


@pytest.mark.deep
@pytest.mark.parametrize("stop", ["stop", "kill"])
def test_a_correct_copy_is_not_made_again(stop):
    with etcd_and_successor() as (etcd, kvstore):
        follow(etcd, kvstore)
        populate(etcd.calls)
        for _ in range(2):  # a single etcd 3.5.1 acknowledges its latest write before it is on disk
            etcd.calls.put(b"last", b"write")
        expected = values(etcd)
        getattr(etcd, stop)()
        assert values(kvstore) == expected
        assert COPIED_AGAIN not in kvstore.log_path.read_text()


def test_a_write_missing_from_etcds_database_is_recovered_from_its_log():
    """The database's applied index covers a write that the database lacks. etcd 3.5.0 to 3.5.2 leave such a database if
    they are killed at the wrong moment."""
    with etcd_and_successor() as (etcd, kvstore):
        follow(etcd, kvstore)
        etcd.calls.put(b"acknowledged", b"yes")
        kvstore.pause()
        etcd.stop()
        path = member_dir.find(str(etcd.data_dir)).database
        with Database(path) as database:
            contents = [(name, [] if name == schema.KEY else list(items)) for name, items in database.root]
        with open(path, "wb") as file:
            write_database(file, contents)
        kvstore.resume()
        assert values(kvstore) == {b"acknowledged": b"yes"}
        assert "lacks the effect of its last entry" in kvstore.log_path.read_text()


def test_an_uncertain_entry_of_a_killed_etcd_is_refused_until_etcd_has_stored_it(tmp_path):
    with etcd_and_successor("--backend-batch-interval=1h") as (etcd, kvstore):
        follow(etcd, kvstore)
        alarm = pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=etcd.status().header.member_id)
        etcd.calls("Maintenance/Alarm", alarm)
        inner = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"nested", value=b"put"))])
        etcd.calls("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_txn=inner)]))
        files = member_dir.find(str(etcd.data_dir))
        wait_for(lambda: b"nested" in wal.read(files.wal_dir, 0).entries[-1].data, "etcd to write its log")
        etcd.kill()
        assert kvstore.wait_exit() == 1
        assert "a nested transaction while the quota was exceeded" in kvstore.log_tail()
        status, _, error = run_kvctl(["snapshot", "save", f"{tmp_path}/db", f"--data-dir={etcd.data_dir}"])
        assert status and b"cannot verify" in error
        etcd.serve()
        etcd.stop()
        kvstore.start()
        assert values(kvstore) == {b"nested": b"put"}


@pytest.mark.deep
def test_a_dry_run_that_cannot_compare_fails():
    with etcd_and_successor() as (etcd, kvstore):
        populate(etcd.calls)
        save_snapshot(etcd)
        etcd.calls("Auth/AuthEnable", pb.AuthEnableRequest())
        kvstore.start("--dry-run")
        assert kvstore.wait_exit() == 1
        assert "was not compared" in kvstore.log_tail()
        kvstore.options = {"env": {**clean_environment(), "ETCDCTL_USER": "root:of root"}}
        kvstore.start("--dry-run")
        assert kvstore.wait_exit() == 0, kvstore.log_tail()
        etcd.stop()
        kvstore.options = {}
        kvstore.start("--dry-run")
        assert kvstore.wait_exit() == 0
        assert "equal to etcd's database" in kvstore.log_tail()


def test_an_offline_snapshot_after_a_takeover_saves_kvstores_data(tmp_path):
    with etcd_and_successor() as (etcd, kvstore):
        save_command = ["snapshot", "save", f"{tmp_path}/rescued.db", f"--data-dir={etcd.data_dir}"]
        etcd.calls.put(b"release", b"before")
        etcd.stop()
        kvstore.serve()
        kvstore.calls.put(b"release", b"after")
        kvstore.stop()
        assert run_kvctl(save_command)[0] == 0
        with running_cluster(
            prepare=lambda member: restore(KVCTL, tmp_path / "rescued.db", member)
        ) as restored:
            assert values(restored.members[0]) == {b"release": b"after"}
        etcd.serve()
        etcd.calls.put(b"release", b"in etcd again")
        etcd.stop()
        status, _, error = run_kvctl(save_command)
        assert status and b"holds two histories" in error


def test_an_alarm_of_etcd_stays_active():
    with etcd_and_successor() as (etcd, kvstore):
        alarm = pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=etcd.status().header.member_id)
        [raised] = etcd.calls("Maintenance/Alarm", alarm).alarms
        etcd.stop()
        kvstore.start()
        kvstore.wait_ready()
        assert list(kvstore.calls("Maintenance/Alarm", pb.AlarmRequest()).alarms) == [raised]
