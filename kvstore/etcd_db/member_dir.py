"""Reads the data directory of a stopped etcd.

    DATA_DIR/member/snap/db                  the database, up to the log entry consistent_index
    DATA_DIR/member/snap/TERM-INDEX.snap     the members at that log entry
    DATA_DIR/member/wal/                     the log, unless --wal-dir was given

A running etcd holds an flock on the database, except while it replaces the file during defragmentation or after a
snapshot from the leader. etcd holds fcntl locks on the newest segments of its log without interruption.
"""

import fcntl
import json
import os
import re
import struct
import sys
from dataclasses import dataclass
from typing import Any

import google_crc32c
from google.protobuf.message import DecodeError

from kvstore.etcd_db import schema, wal
from kvstore.etcd_db.membership import DEFAULT_MAX_LEARNERS, Membership, published_by
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Database
from kvstore.pb.etcdlog_pb2 import (
    ConfChange,
    ConfState,
    Entry,
    Snapshot,
    SnapshotFile,
    SnapshotMetadata,
    V2Request,
)
from kvstore.pb.etcdserverpb_pb2 import Member

_SNAPSHOT_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.snap")
_PUBLISH_OR_V2_WRITE = re.compile(rb"/0/members/[0-9a-f]+/attributes|/1/|\xaa\x51")
"""Matches the start of an entry that may publish a member's name and client URLs, or write a key of the v2
API. The alternatives are the v2 path of a member, the v2 prefix of keys, and the protobuf tag of a v3 publish
request."""
_SEARCHED_BYTES = 100  # how much of an entry is searched for that pattern
_FLOCK = struct.Struct("hhqqi4x")  # Linux's struct flock: type, whence, start, length, process ID


class EtcdIsRunning(Exception):
    """Another process has the database open."""


@dataclass(frozen=True)
class EtcdFiles:
    """The paths of etcd's database and write-ahead log. Either may be missing."""

    data_dir: str
    wal_dir: str

    @property
    def database(self) -> str:
        return os.path.join(self.data_dir, "member", "snap", "db")

    @property
    def has_database(self) -> bool:
        return os.path.exists(self.database)

    @property
    def has_log(self) -> bool:
        return bool(wal.segments(self.wal_dir))

    def lock(self, *, alone: bool = False) -> int:
        """Returns a file descriptor that keeps etcd from starting in this directory until it is closed. With `alone`,
        it also excludes other callers of lock(). Raises EtcdIsRunning and OSError."""
        running_error = EtcdIsRunning(f"another process, such as a running etcd, has {self.database} open")
        if self._log_is_locked():
            raise running_error
        handle = os.open(self.database, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(handle, (fcntl.LOCK_EX if alone else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            # etcd may have started, or replaced the file, since the first check.
            if self._log_is_locked() or not os.path.samestat(os.fstat(handle), os.stat(self.database)):
                raise running_error
        except BaseException as error:
            os.close(handle)
            if isinstance(error, BlockingIOError):
                raise running_error from None
            raise
        return handle

    def database_position(self) -> tuple[int, int]:
        """Returns the index and term of the last log entry that the database contains. The term is 0 before etcd 3.5.
        Raises OSError and BadDatabase, which is transient if a running etcd has just changed the file."""
        with Database(self.database) as database:
            meta = dict(database.values(schema.META))
            # bbolt reuses pages only after another commit, so an unchanged meta page shows that the read was
            # valid.
            with Database(self.database) as reopened:
                if reopened.meta != database.meta:
                    raise BadDatabase(f"{self.database} changed while it was read")
        index = int.from_bytes(meta.get(schema.CONSISTENT_INDEX, b""))
        return index, int.from_bytes(meta.get(schema.TERM, b""))

    def _log_is_locked(self) -> bool:
        """Tests for etcd's locks without taking a lock, because taking one would make a starting etcd fail. The
        segments are tested oldest first, because etcd locks a new segment before it releases an old one."""
        query = _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0)
        for name, _ in wal.segments(self.wal_dir):
            try:
                with open(os.path.join(self.wal_dir, name), "rb") as file:
                    if _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, query))[0] != fcntl.F_UNLCK:
                        return True
            except FileNotFoundError:
                return True  # only a running etcd deletes segments
        return False


@dataclass(frozen=True)
class EtcdMember:
    """The state of the member, from its database, snapshots and log."""

    member_id: int
    cluster_id: int
    applied: int  # index of the last log entry that the database contains
    applied_term: int  # the term of that entry
    applied_membership: Membership  # as of that entry
    last_index: int
    last_term: int  # the term of the last entry
    entries: list[Entry]  # the entries after `applied`, in order
    members: list[Member]  # as of the last entry, by ascending ID
    has_v2_keys: bool  # whether there are keys of etcd's v2 API, which are not in its database
    is_of_cluster: bool  # whether the database and the log have members in common

    @property
    def log_end(self) -> str:
        """The end of the log as text, so that operators can find the member that has every acknowledged write."""
        return f"term {self.last_term}, entry {self.last_index}"


def find(data_dir: str, wal_dir: str = "") -> EtcdFiles | None:
    """Returns etcd's files, or None if there are none. `wal_dir` is the value of etcd's --wal-dir, if it was given."""
    if not wal_dir or not wal.segments(wal_dir):
        wal_dir = os.path.join(data_dir, "member", "wal")
    files = EtcdFiles(data_dir, wal_dir)
    return files if files.has_database or files.has_log else None


def read(files: EtcdFiles, saved: str = "", max_learners: int = DEFAULT_MAX_LEARNERS) -> EtcdMember:
    """Reads the state of an etcd member from its files. `saved` is a snapshot of the cluster to read instead of the
    database. `max_learners` is etcd's --max-learners. Raises BadDatabase, BadLog and OSError."""
    while True:
        files_before = wal.segments(files.wal_dir)[:1], _snapshot_names(files)[-1:]
        try:
            return _read(files, saved, max_learners)
        except wal.BadLog, FileNotFoundError:
            if (wal.segments(files.wal_dir)[:1], _snapshot_names(files)[-1:]) == files_before:
                raise
            # A running etcd has deleted a file that is no longer needed, so read again.


def _read(files: EtcdFiles, saved: str, max_learners: int) -> EtcdMember:
    """Finds the members as etcd does at startup, by replaying the log from the newest snapshot. If that part of the log
    is gone, the function uses the member list in the database, which has been reliable since etcd 3.5."""
    with Database(saved or files.database) as database:
        meta = dict(database.values(schema.META))
        # After a restore with etcd 3.4, the stored members may be those of the old cluster.
        stored_members = [schema.decode_member(value) for _, value in database.values(schema.MEMBERS)]
        removed_ids = frozenset(int(key, 16) for key, _ in database.values(schema.MEMBERS_REMOVED))
    stored_ids = {member.ID for member in stored_members}
    applied_index, applied_term = (
        int.from_bytes(meta.get(name, b""), "big") for name in (schema.CONSISTENT_INDEX, schema.TERM)
    )
    snapshot, v2_store = _newest_snapshot(files, applied_index)
    has_v2_keys = bool(_children(v2_store, "1"))

    def needs_data(entry: Entry) -> object:
        is_needed = entry.type == wal.CONF_CHANGE or entry.index > applied_index
        return is_needed or _PUBLISH_OR_V2_WRITE.search(entry.data[:_SEARCHED_BYTES])

    try:
        log = wal.read(files.wal_dir, snapshot.index, needs_data)
        if snapshot.index < applied_index and not log.entries:
            raise wal.MissingEntries(
                f"{files.wal_dir}: entries {snapshot.index + 1} to {applied_index} are missing"
            )
        membership = _membership(snapshot.conf_state, *_v2_members(v2_store, stored_members))
        # The database is ahead of the log if etcd applied entries before it had written them.
        is_complete = snapshot.index + len(log.entries) >= applied_index
    except wal.MissingEntries:
        if schema.CONF_STATE not in meta:
            raise
        log, is_complete = wal.read(files.wal_dir, applied_index), False
    if not is_complete and schema.CONF_STATE in meta:
        membership = _membership(_conf_state(meta[schema.CONF_STATE]), stored_members, removed_ids)
        log.entries = [entry for entry in log.entries if entry.index > applied_index]
    applied_membership, last_term = membership, max(snapshot.term, applied_term)
    for entry in log.entries:
        last_term = entry.term
        if entry.type == wal.CONF_CHANGE:
            change = ConfChange.FromString(entry.data)
            learner_limit = max_learners
            if entry.index <= applied_index and change.node_id in stored_ids | removed_ids:
                learner_limit = sys.maxsize  # etcd accepted this member, whatever its limit was at the time
            membership = membership.after(change, learner_limit) or membership
        elif _PUBLISH_OR_V2_WRITE.search(entry.data[:_SEARCHED_BYTES]):
            if published_member := published_by(entry):
                membership = membership.after_publishing(published_member)
            has_v2_keys = has_v2_keys or _writes_v2_key(entry)
        if entry.index <= applied_index:
            applied_membership = membership
        if entry.index == applied_index:
            applied_term = entry.term
    return EtcdMember(
        member_id=log.metadata.node_id,
        cluster_id=log.metadata.cluster_id,
        applied=applied_index,
        applied_term=snapshot.term if snapshot.index == applied_index else applied_term or snapshot.term,
        applied_membership=applied_membership,
        last_index=max(applied_index, log.entries[-1].index if log.entries else 0),
        last_term=last_term,
        entries=[entry for entry in log.entries if entry.index > applied_index],
        members=[member for _, member in sorted(membership.members.items())],
        has_v2_keys=has_v2_keys,
        is_of_cluster=not stored_ids or not stored_ids.isdisjoint(membership.members),
    )


def _membership(conf: ConfState, details: list[Member], removed: frozenset[int]) -> Membership:
    """Combines Raft's configuration with the names and URLs of the members."""
    members = {member_id: Member(ID=member_id) for member_id in (*conf.voters, *conf.learners)}
    for member in details:
        if member.ID in members:
            members[member.ID].MergeFrom(member)
            members[member.ID].isLearner = False
    return Membership(members, frozenset(conf.learners), removed)


def _conf_state(value: bytes) -> ConfState:
    """Decodes the configuration as of the database's last entry, which etcd has stored since 3.5."""
    fields = json.loads(value)
    voters, learners = (
        [int(member_id) for member_id in fields.get(name) or ()] for name in ("voters", "learners")
    )
    return ConfState(voters=voters, learners=learners)


def _snapshot_names(files: EtcdFiles) -> list[str]:
    """Returns the names of the snapshot files, newest first."""
    return sorted(filter(_SNAPSHOT_NAME.fullmatch, os.listdir(os.path.dirname(files.database))), reverse=True)


def _newest_snapshot(files: EtcdFiles, index_max: int) -> tuple[SnapshotMetadata, dict[str, Any]]:
    """Returns the newest valid snapshot whose log index is at most `index_max`, and the root of its v2 store
    (the JSON tree of etcd's v2 API, which also lists the members). Both are empty if there is no such
    snapshot."""
    for name in _snapshot_names(files):
        with open(os.path.join(os.path.dirname(files.database), name), "rb") as file:
            content = file.read()
        try:
            snapshot_file = SnapshotFile.FromString(content)
            snapshot = Snapshot.FromString(snapshot_file.data)
        except DecodeError:
            continue
        if (
            google_crc32c.value(snapshot_file.data) == snapshot_file.crc
            and 0 < snapshot.metadata.index <= index_max
        ):
            return snapshot.metadata, json.loads(snapshot.data or "{}").get("Root", {})
    return SnapshotMetadata(), {}


def _v2_members(root: dict[str, Any], default: list[Member]) -> tuple[list[Member], frozenset[int]]:
    """Returns the members and the removed IDs in a v2 store. If it has no members, `default` is returned instead."""
    members = []
    for name, node in _children(root, "0", "members").items():
        fields: dict[str, Any] = {"id": int(name, 16)}
        for child in _children(node).values():  # attributes and raftAttributes
            fields |= json.loads(child["Value"])
        members.append(schema.decode_member(json.dumps(fields).encode()))
    return members or default, frozenset(int(name, 16) for name in _children(root, "0", "removed_members"))


def _children(node: dict[str, Any], *path: str) -> dict[str, Any]:
    """Returns the children of the node at `path` below a node of a v2 store."""
    for name in path:
        node = (node.get("Children") or {}).get(name) or {}
    return node.get("Children") or {}


def _writes_v2_key(entry: Entry) -> bool:
    request = V2Request.FromString(entry.data)
    return request.method in (b"PUT", b"POST") and request.path.startswith(b"/1/")
