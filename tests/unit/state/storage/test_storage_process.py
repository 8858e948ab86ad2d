"""Tests the storage process, which writes LMDB: its frames (the batches of writes that a member sends to it), the
state after a kill, and the report of a failure.
"""

import os
import queue
import signal
import subprocess
import sys
import time
from pathlib import Path

import lmdb
import pytest

from benchmarks.cases.memory import mappings
from kvstore.member.commands import Kind
from kvstore.member.state.encoding.records import KEYS, NO_REVISION, REVISION
from kvstore.member.state.storage import backend, mapped_pages
from kvstore.member.state.storage.backend import DATABASE, DatabaseDamaged, StorageFailed
from kvstore.member.state.storage.process import (
    COMMITS_PER_REMAP,
    BadFrame,
    commit,
    encode_frame,
    open_environment,
    open_tables,
)
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.version import COMPILED
from tests.unit.state.harness import MAP_BYTES, Replica, hash_kv, open_machine


def frame_of(*values, first=2):
    records = [
        REVISION.pack(first + number, 0)
        + NO_REVISION * 2
        + b"\0\0"
        + KeyValue(key=b"k%d" % number, value=value).SerializeToString()
        for number, value in enumerate(values)
    ]
    return memoryview(encode_frame(7, records, [], [], {(2, b"m"): b"1"}))


def test_repeated_frame_changes_nothing(tmp_path):
    env = open_environment(str(tmp_path / "db"), map_bytes=MAP_BYTES, sync=False)
    tables = open_tables(env, create=True)
    assert commit(env, tables, frame_of(b"a", b"b")) == 7
    entries = env.stat(), [env.begin().stat(table)["entries"] for table in tables]
    assert commit(env, tables, frame_of(b"a", b"b")) == 7
    assert (env.stat(), [env.begin().stat(table)["entries"] for table in tables]) == entries
    with pytest.raises(BadFrame, match="below the highest stored"):
        commit(env, tables, frame_of(b"a", b"other"))
    with pytest.raises(BadFrame, match="understood"):
        commit(env, tables, memoryview(bytes(frame_of(b"c", first=9)) + b"x"))
    assert [env.begin().stat(table)["entries"] for table in tables] == entries[1], "all or nothing"
    env.close()


def replica_with_keys(directory, backend):
    """Returns a replica that has stored 2,600 keys with values of 256 bytes."""
    replica = Replica(str(directory), backend)
    for first in range(0, 2600, 100):
        replica.apply(
            *((Kind.PUT, PutRequest(key=b"k%05d" % (first + n), value=bytes(256))) for n in range(100))
        )
    replica.machine.flush()
    return replica


def test_the_tombstones_of_a_large_deletion_share_pages(tmp_path):
    def leaf_pages():
        reader = replica.machine.storage.reader
        return reader._txn.stat(reader._tables[KEYS])["leaf_pages"]

    replica = replica_with_keys(tmp_path, "sync")
    before, revision = leaf_pages(), replica.machine.revision
    replica.delete(b"k00010", b"k02590")
    replica.machine.flush()
    assert leaf_pages() < 0.6 * before
    replica.reopen(crash=True)  # checks every record
    assert (len(replica.values()), len(replica.values(revision))) == (20, 2600)
    replica.machine.abandon()


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.004, 0.012, 0.03])
def test_a_large_deletion_is_atomic_if_the_storage_process_is_killed(tmp_path, delay_s):
    replica = replica_with_keys(tmp_path, "lmdb")
    replica.delete(b"k00010", b"k02590")
    expected_hash, storage = hash_kv(replica.machine), replica.machine.storage
    storage.flush()
    time.sleep(delay_s)
    storage.backend._process.popen.kill()
    replica.machine.abandon()
    replica.machine = open_machine(tmp_path)
    assert len(replica.values()) in (20, 2600)
    replica.replay()
    assert hash_kv(replica.machine) == expected_hash
    replica.machine.abandon()


@pytest.mark.parametrize(
    ("ended_by", "kind"), [(signal.SIGKILL, StorageFailed), (signal.SIGBUS, DatabaseDamaged)]
)
def test_killed_storage_process_is_reported_and_loses_nothing_durable(tmp_path, ended_by, kind):
    replica = Replica(str(tmp_path), "lmdb")
    failures = []
    replica.machine._on_failure = failures.append
    for number in range(20):
        replica.put(b"k%d" % number, b"x")
    replica.machine.flush()
    assert replica.machine.durable_index == 20
    replica.put(b"later", b"y")
    expected_hash = hash_kv(replica.machine)
    os.kill(replica.machine.storage.backend._process.popen.pid, ended_by)
    with pytest.raises(StorageFailed):
        replica.machine.flush()
    assert [type(failure) for failure in failures] == [kind]
    with pytest.raises(RuntimeError):
        replica.put(b"refused")
    replica.log.pop()
    replica.reopen(crash=True)
    assert (replica.machine.durable_index, hash_kv(replica.machine)) == (20, expected_hash)
    replica.machine.flush_and_close()


def test_lifecycle_of_the_storage_process(tmp_path, monkeypatch, caplog):
    """The process may start slowly, runs under SCHED_BATCH, inherits the lock, ignores SIGTERM and SIGINT, and exits
    when the member closes it."""
    lock = os.open(tmp_path / "lock", os.O_CREAT | os.O_RDWR)
    monkeypatch.setattr(backend, "SLOW_START_MS", 5)
    replica = Replica(tmp_path, "lmdb", inherit_fds=[lock])
    assert COMPILED or "waiting for the disk" in caplog.text  # a compiled constant cannot be patched
    os.close(lock)
    process = replica.machine.storage.backend._process.popen
    assert os.sched_getscheduler(process.pid) == os.SCHED_BATCH
    assert str(tmp_path / "lock") in map(os.readlink, Path(f"/proc/{process.pid}/fd").iterdir())
    os.kill(process.pid, signal.SIGTERM)
    os.kill(process.pid, signal.SIGINT)
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ()), "the member still gets SIGTERM"
    replica.put(b"k")
    replica.machine.flush_and_close()
    assert process.returncode == 0


def test_storage_process_has_few_imports():
    """Each import adds to the memory usage of every member."""
    roots = [str(Path(__file__).parents[4]), str(Path(lmdb.__file__).parents[1])]
    program = f"import sys; sys.path[:0] = {roots!r}; import kvstore.member.state.storage.process; print(*sys.modules)"
    command = [sys.executable, "-I", "-S", "-c", program]
    modules = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert "lmdb" in modules
    assert not {"typing", "enum", "re", "socket", "signal", "contextlib", "site", "google"} & set(modules)


@pytest.mark.slow
@pytest.mark.parametrize("many_bytes", [0, 1 << 40], ids=["in a thread", "synchronously"])
def test_read_pages_are_unmapped(tmp_path, monkeypatch, many_bytes):
    """Pages stay mapped while a snapshot is being read from the same map."""
    monkeypatch.setattr(mapped_pages, "MANY_BYTES", many_bytes)
    replica = Replica(str(tmp_path), "lmdb")

    def commits(count):
        for _ in range(count):
            replica.put(b"k", b"1")
            replica.machine.flush()

    for number in range(16):
        replica.put(b"large%d" % number, bytes(1 << 20))
    commits(1)
    hash_before = hash_kv(replica.machine)[0]
    assert mapped_kib("self", tmp_path) > 16 << 10
    with replica.machine.storage.map_lock:
        commits(COMMITS_PER_REMAP)
        assert mapped_kib("self", tmp_path) > 16 << 10
    commits(COMMITS_PER_REMAP)
    with replica.machine.storage.map_lock:
        assert mapped_kib("self", tmp_path) < 4 << 10
    assert replica.range(b"large7").kvs[0].value == bytes(1 << 20)
    assert hash_kv(replica.machine)[0] != hash_before
    assert mapped_kib(replica.machine.storage.backend._process.popen.pid, tmp_path) < 4 << 10
    replica.machine.flush_and_close()


def mapped_kib(process, folder):
    """Returns how many KiB of the database in `folder` are resident in the process."""
    sizes = mappings(Path(f"/proc/{process}/smaps").read_text())
    return sum(size["Rss"] for file, _, size in sizes if file == str(folder / DATABASE))


def test_reply_after_the_state_was_replaced_is_ignored(tmp_path):
    calls = []
    replica = Replica(tmp_path, "lmdb", call_soon_threadsafe=calls.append)
    machine = replica.machine
    replica.put(b"k", b"1")
    machine.flush()
    machine.database.snapshot_to(str(tmp_path / "copy"))
    replica.put(b"k", b"2")
    machine.turn()  # sends a frame without waiting for its commit
    machine.switch_to(machine.database.open_snapshot(str(tmp_path / "copy")))()
    for call in calls:
        call()
    assert (machine.applied_index, machine.durable_index, replica.values()) == (1, 1, {b"k": b"1"})
    replica.replay()
    assert replica.values() == {b"k": b"2"}
    machine.flush_and_close()
    calls.clear()
    reopened = open_machine(tmp_path, "lmdb", call_soon_threadsafe=_closed_loop)
    replica.machine = reopened
    replica.put(b"k", b"3")
    replica.put(b"k", b"4")
    reopened.flush_and_close()
    assert Replica(str(tmp_path)).values() == {b"k": b"4"}


def test_end_of_an_idle_storage_process_is_noticed(tmp_path):
    callbacks = queue.SimpleQueue()
    failures = []
    machine = open_machine(tmp_path, "lmdb", on_failure=failures.append, call_soon_threadsafe=callbacks.put)
    os.kill(machine.storage.backend._process.popen.pid, signal.SIGKILL)
    callbacks.get(timeout=15)()
    assert len(failures) == 1
    machine.abandon()


def _closed_loop(call):
    raise RuntimeError("Event loop is closed")


SLOW_READER_SCRIPT = """
import sys
import time
from kvstore.member.state.storage.process import BODIES, open_environment, open_tables
env = open_environment(sys.argv[1], map_bytes=1 << 30, sync=False, read_only=True)
bodies = open_tables(env, create=False)[BODIES]
with env.begin() as txn:
    print("begun", flush=True)
    sys.stdin.readline()
    print(sum(len(value) for _, value in txn.cursor(bodies)))
"""


def test_another_process_still_reads_the_former_database(tmp_path):
    """A child process exports a snapshot for a client while the member installs a snapshot from a peer."""
    replica = Replica(str(tmp_path), "lmdb")
    replica.put(b"k")
    replica.machine.flush()
    replica.machine.database.snapshot_to(str(tmp_path / "copy"))
    for _ in range(20):
        replica.put(b"k", bytes(1 << 20))
    replica.machine.flush()
    command = [sys.executable, "-c", SLOW_READER_SCRIPT, replica.machine.database.path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdout.readline() == "begun\n"
        replica.machine.switch_to(replica.machine.database.open_snapshot(str(tmp_path / "copy")))()
        reader.stdin.write("\n")
        reader.stdin.flush()
        assert int(reader.stdout.readline()) > 19 << 20
    replica.machine.flush_and_close()
