"""Tests reading the identity and the membership of an etcd data directory from its database, snapshots and log."""

import fcntl
import json
import os
import struct

import google_crc32c
import pytest

from kvstore.etcd_db import member_dir, wal
from kvstore.etcd_db.member_dir import EtcdIsRunning
from kvstore.pb.etcdlog_pb2 import (
    ConfState,
    Entry,
    Request,
    Snapshot,
    SnapshotFile,
    SnapshotMark,
    SnapshotMetadata,
    V2Request,
)
from kvstore.pb.etcdserverpb_pb2 import PutRequest
from tests.support.fixtures.etcd_directory import ADD, LEARNER, REMOVE, UPDATE, change, database
from tests.unit.etcd_db.etcd_log import Writer


def request(index, data=b"x"):
    return Entry(index=index, term=1, data=data)


def snapshot(folder, index, voters, v2_store=""):
    metadata = SnapshotMetadata(index=index, term=1, conf_state=ConfState(voters=voters))
    data = Snapshot(data=v2_store.encode(), metadata=metadata).SerializeToString()
    content = SnapshotFile(crc=google_crc32c.value(data), data=data).SerializeToString()
    (folder / "member" / "snap" / f"{1:016x}-{index:016x}.snap").write_bytes(content)


def read(folder):
    files = member_dir.find(str(folder))
    return member_dir.read(files)


def test_members_from_a_complete_log(tmp_path):
    assert member_dir.find(str(tmp_path)) is None
    database(tmp_path, applied=5)
    attributes_request = V2Request(method=b"PUT", path=b"/0/members/1/attributes")
    attributes_request.val = json.dumps({"name": "n1", "clientURLs": ["http://c"]}).encode()
    entries = [
        change(1, ADD, 1, peerURLs=["http://p"]),
        change(2, ADD, 9),
        change(3, LEARNER, 3),
        request(4, attributes_request.SerializeToString()),
        change(5, REMOVE, 9),
        request(6),
        change(7, UPDATE, 1, peerURLs=["http://q"]),
    ]
    Writer(tmp_path / "member" / "wal").file(0, entries)
    directory = read(tmp_path)
    assert (directory.member_id, directory.cluster_id, directory.applied, directory.last_index) == (
        1,
        2,
        5,
        7,
    )
    assert [entry.index for entry in directory.entries] == [6, 7]
    assert [member.ID for member in directory.members] == [1, 3]
    first = directory.members[0]
    assert (first.name, list(first.peerURLs), list(first.clientURLs)) == ("n1", ["http://q"], ["http://c"])


def test_the_log_ends_in_the_term_of_its_last_entry(tmp_path):
    """The member's current term may be higher, because even a failed election increases it."""
    database(tmp_path, applied=1)
    path = Writer(tmp_path / "member" / "wal").file(0, [change(1, ADD, 1), request(2)], term=7)
    assert read(tmp_path).log_end == "term 1, entry 2"
    path.unlink()
    snapshot(tmp_path, 1, [1])
    Writer(tmp_path / "member" / "wal").file(2, [], term=7)  # no entries after the snapshot
    assert read(tmp_path).log_end == "term 1, entry 1"


def test_keys_of_the_v2_api_are_detected(tmp_path):
    database(tmp_path, applied=2)
    v3_put = Request(
        put=PutRequest(key=b"/1/attributes", value=b"\xff").SerializeToString()
    ).SerializeToString()
    entries = [change(1, ADD, 1), request(2, v3_put)]
    path = Writer(tmp_path / "member" / "wal").file(0, entries)
    assert not read(tmp_path).has_v2_keys
    path.unlink()
    v2_put = V2Request(id=1, method=b"PUT", path=b"/1/key", val=b"value").SerializeToString()
    Writer(tmp_path / "member" / "wal").file(0, [*entries, request(3, v2_put)])
    assert read(tmp_path).has_v2_keys


def test_members_from_a_snapshot_and_the_log_after_it(tmp_path, monkeypatch):
    """Reading succeeds even if etcd concurrently deletes the segment before the snapshot."""
    database(tmp_path, applied=12)
    attributes = {"Path": f"/0/members/{1:x}/attributes", "Value": json.dumps({"name": "n1"})}
    members = {"Children": {"1": {"Children": {"attributes": attributes}}}}
    v2_store = {"Root": {"Children": {"0": {"Children": {"members": members}}}}}
    snapshot(tmp_path, 10, [1, 2], json.dumps(v2_store))
    writer = Writer(tmp_path / "member" / "wal")
    old = writer.file(0, [change(1, ADD, 1), *map(request, range(2, 9))])
    writer.file(9, [*map(request, (9, 10, 11)), change(12, REMOVE, 2), request(13)])
    read_log = wal.read
    monkeypatch.setattr(wal, "read", lambda *args: old.unlink(missing_ok=True) or read_log(*args))
    directory = read(tmp_path)
    assert [(member.ID, member.name) for member in directory.members] == [(1, "n1")]
    assert [entry.index for entry in directory.entries] == [13]


def test_members_from_the_database_if_there_is_no_snapshot(tmp_path):
    """The database has the members as JSON, with numbers or with strings as ids."""
    database(tmp_path, applied=12, conf={"voters": ["1"], "auto_leave": False})
    Writer(tmp_path / "member" / "wal").file(9, [*map(request, (9, 10, 11, 12)), change(13, ADD, 2)])
    assert [member.ID for member in read(tmp_path).members] == [1, 2]


def test_exclusive_lock_excludes_readers(tmp_path):
    database(tmp_path, applied=1)
    files = member_dir.find(str(tmp_path))
    handles = [files.lock(), files.lock()]  # two shared locks
    with pytest.raises(EtcdIsRunning):
        files.lock(alone=True)
    for handle in handles:
        os.close(handle)
    os.close(files.lock(alone=True))


def test_a_member_that_joined_by_snapshot_has_a_first_segment_without_the_first_entries(tmp_path):
    database(tmp_path, applied=11)
    snapshot(tmp_path, 10, [1, 2])
    Writer(tmp_path / "member" / "wal").file(0, [SnapshotMark(index=10, term=1), request(11), request(12)])
    directory = read(tmp_path)
    assert (directory.applied_membership.voters, directory.last_index) == ({1, 2}, 12)


def test_a_snapshot_that_is_newer_than_the_database_is_not_used(tmp_path):
    database(tmp_path, applied=2)
    snapshot(tmp_path, 3, [1, 2])
    Writer(tmp_path / "member" / "wal").file(0, [change(1, ADD, 1), request(2), change(3, ADD, 2)])
    directory = read(tmp_path)
    assert (directory.applied_membership.voters, len(directory.members)) == ({1}, 2)


def test_etcd_is_running_while_it_replaces_its_database(tmp_path):
    """During a defragmentation only the log is locked."""
    database(tmp_path, applied=1)
    segment = Writer(tmp_path / "member" / "wal").file(0, [change(1, ADD, 1)])
    files = member_dir.find(str(tmp_path))
    with segment.open("r+b") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        with pytest.raises(EtcdIsRunning):
            files.lock()
    os.close(files.lock())
