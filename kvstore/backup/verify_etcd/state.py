"""Compares a member's state with a database of etcd. Both are read in the form of etcd's buckets."""

from collections.abc import Callable, Iterator, Mapping

from kvstore.etcd_db import accounts, schema
from kvstore.etcd_db.reader import Database
from kvstore.member.snapshot import users
from kvstore.member.snapshot.export_etcd import History
from kvstore.member.state.encoding.records import FLAGS_AT, LEASES, bound, main_of, version_at
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.reader import Reader
from kvstore.pb.etcdserverpb_pb2 import AlarmMember
from kvstore.pb.internal_pb2 import LeaseRecord
from kvstore.pb.leasepb_pb2 import Lease
from kvstore.pb.mvccpb_pb2 import KeyValue

Version = tuple[bytes, bytes]
"""An item of etcd's key bucket: an encoded revision and an encoded KeyValue."""
REPORT_EVERY = 10_000
"""The number of versions between two progress reports."""


def difference(
    machine: StateMachine, database: Database, progress: Callable[[int], object] = lambda revision: None
) -> str:
    """Describes the first difference in keys, their history, leases, users, roles or alarms, or returns "" if there is
    none. `progress` is called with the revision that the comparison has reached. Raises BadDatabase."""
    return summary_difference(machine, database) or _history_difference(machine, database, progress)


def summary_difference(machine: StateMachine, database: Database) -> str:
    """Works like difference(), but compares only the current revision instead of the keys. It is fast, and it detects
    the effect of any single log entry."""
    machine.flush()
    reader, meta = machine.storage.reader, dict(database.values(schema.META))
    compactions = (meta.get(name) for name in (schema.SCHEDULED_COMPACT, schema.FINISHED_COMPACT))
    compact_revision = max((schema.decode_revision(value)[0] for value in compactions if value), default=0)
    if machine.compact_revision != compact_revision:
        return f"the copy is compacted at revision {machine.compact_revision}, and etcd at {compact_revision}"
    keys = database.bucket(schema.KEY)
    last_key = keys.last_key() if keys is not None else b""
    revision = max(1, compact_revision, schema.decode_revision(last_key)[0] if last_key else 0)
    if machine.revision != revision:
        return f"the copy is at revision {machine.revision}, and etcd at {revision}"
    records = (LeaseRecord.FromString(value) for _, value in reader.table(LEASES))
    leases = (Lease.FromString(value) for _, value in database.values(schema.LEASE))
    if lease_ids := _unequal(
        {record.ID: -(-record.ttl_ms // 1000) for record in records},
        {lease.ID: lease.TTL for lease in leases},
    ):
        return f"lease {min(lease_ids):x} differs"
    alarms = (AlarmMember.FromString(key) for key, _ in database.values(schema.ALARM))
    if {(a.memberID, a.alarm) for a in machine.alarms} != {(a.memberID, a.alarm) for a in alarms}:
        return "the alarms differ"
    ours, theirs = accounts.decode(*users.to_etcd(reader)), accounts.read(database)
    if differences := accounts.differences(ours, theirs):
        return differences[0]
    if ours.revision != theirs.revision:
        return f"the copy is at auth revision {ours.revision}, and etcd at {theirs.revision}"
    return ""


def _unequal(one: Mapping[int, int], other: Mapping[int, int]) -> set[int]:
    """Returns the keys that have different values in the two mappings, or are in only one of them."""
    return {key for key, _ in one.items() ^ other.items()}


def _history_difference(machine: StateMachine, database: Database, progress: Callable[[int], object]) -> str:
    """Compares every version that a client can read. etcd's database may also hold compacted versions that it has not
    deleted yet, and releases of etcd differ in whether they keep a tombstone at the compaction revision."""
    reader, compacted = machine.storage.reader, machine.compact_revision
    missing: set[bytes] = set()  # keys that exist in etcd at the compaction revision, but not in the copy
    ours = _readable_versions(reader, compacted, progress)
    for is_ours, (revision, value) in _unmatched(ours, database.values(schema.KEY)):
        main, _, is_tombstone = schema.decode_revision(revision)
        key = KeyValue.FromString(value).key
        if not key:
            continue  # the marker that `etcdutl snapshot restore --bump-revision` writes
        our_revision = _revision_of(reader, key, compacted)
        if is_ours or main > compacted or 0 < our_revision <= main:
            return f"the key {_shown(key)} differs at revision {main}"
        if is_tombstone:
            missing.discard(key)
        elif not our_revision:
            missing.add(key)
    return f"the copy lacks the key {_shown(min(missing))}" if missing else ""


def _unmatched(ours: Iterator[Version], theirs: Iterator[Version]) -> Iterator[tuple[bool, Version]]:
    """Yields (whether the version is from `ours`, version) for each version that only one of two sorted
    sequences contains."""
    our_version = next(ours, None)
    for version in theirs:
        while our_version is not None and our_version < version:
            yield True, our_version
            our_version = next(ours, None)
        if our_version == version:
            our_version = next(ours, None)
        else:
            yield False, version
    if our_version is not None:
        yield True, our_version
        yield from ((True, version) for version in ours)


def _revision_of(reader: Reader, key: bytes, revision: int) -> int:
    """Returns the key's mod_revision as of `revision`, or 0 if the key did not exist then."""
    latest = reader.latest(key)
    record = None if latest is None else version_at(latest, bound(revision), reader.version)
    return 0 if record is None or record[FLAGS_AT] else main_of(record)


def _readable_versions(
    reader: Reader, compacted: int, progress: Callable[[int], object]
) -> Iterator[Version]:
    """Yields the member's versions in order, without tombstones at the compaction revision."""
    after_compaction = schema.encode_revision(compacted + 1, 0)
    for count, version in enumerate(History(reader).items()):
        if not count % REPORT_EVERY:
            progress(schema.decode_revision(version[0])[0])
        if version[0] >= after_compaction or len(version[0]) == schema.REVISION_BYTES:
            yield version


def _shown(key: bytes) -> str:
    return repr(key[:64])[1:]
