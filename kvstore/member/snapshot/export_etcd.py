"""Converts a member's state in LMDB to the buckets (the named tables) of etcd's bbolt database. The result is
consistent, because the state is read in one transaction.

Members that have applied the same entries write the same file. Therefore the history contains exactly the versions that
are readable after the last compaction, even if this member has not deleted all the others yet.

Leases are written with their TTL but not with the remaining time, which only the leader knows. After a restore, every
lease starts with its full TTL, as under a new leader.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import compress, islice
from operator import itemgetter

from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import ELEMENT_BYTES, HEADER
from kvstore.etcd_db.writer import Layout, Run
from kvstore.member.snapshot import users
from kvstore.member.state.cluster import Cluster
from kvstore.member.state.encoding.checksums import sum_of
from kvstore.member.state.encoding.records import (
    ALARMS,
    AUTH,
    FLAGS_AT,
    HISTORY,
    KV_AT,
    LEASES,
    MEMBERS,
    META,
    QUOTAS,
    REVISION,
    Buffer,
    key_of,
)
from kvstore.member.state.storage import tables
from kvstore.member.state.storage.reader import Reader
from kvstore.pb.etcdserverpb_pb2 import AlarmMember
from kvstore.pb.internal_pb2 import LeaseRecord, MemberRecord, QuotaRecord
from kvstore.pb.leasepb_pb2 import Lease
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.version import CLUSTER_VERSION
from raft import membership
from raft.types import ConfState

Bucket = tuple[bytes, Iterable[tuple[bytes, bytes]]]
Version = tuple[Buffer, Buffer]
"""One version of a key, as a row of the history table: its encoded revision, and the remaining fields of its record."""
RUN_BYTES = 56 << 10
"""A run is a group of consecutive versions that is written as one leaf page. It ends when its records reach this
size."""
RUN_SLACK_VERSIONS = 16
"""A run may exceed RUN_BYTES by this many versions."""
_VIEWS_ABOVE_BYTES = 1 << 10
"""The average record size in a run above which records are read as memoryviews instead of being copied."""
# In the history table, the revision is the key, and the fields after it are the value.
_REVISION_BYTES = REVISION.size
_MAIN_REVISION_BYTES = 8  # the sub-revision follows the main revision
_TOMBSTONE_SUFFIX = b"t"  # etcd appends this to the key of a deletion
_flags_of = itemgetter(FLAGS_AT - _REVISION_BYTES)  # not 0 for a tombstone
_value_of = itemgetter(slice(KV_AT - _REVISION_BYTES, None))
_LEAF_OVERHEAD_BYTES = ELEMENT_BYTES + schema.REVISION_BYTES - (KV_AT - _REVISION_BYTES)
"""The extra bytes that a version takes in a leaf page, compared with its history record. A tombstone takes fewer."""


def layout(reader: Reader, history: History) -> Layout:
    """Returns the layout of the file to be written, without reading the keys yet."""
    key_bytes_max = schema.REVISION_BYTES + len(_TOMBSTONE_SUFFIX)
    return Layout(_other_buckets(reader, history.applied), schema.KEY, history.leaf_sizes, key_bytes_max)


def buckets(reader: Reader, history: History) -> Iterator[Bucket]:
    """Yields (name, items) of every bucket. Buckets and items are in key order, and items are read lazily."""
    others = dict(_other_buckets(reader, history.applied))
    for name in sorted((*others, schema.KEY)):
        yield name, others[name] if name in others else history.items()


def verify_exported(reader: Reader, history_sum: int | None) -> None:
    """Raises Damaged if a table that a snapshot contains is corrupt. `history_sum` is History.checksum."""
    for table in (META, LEASES, MEMBERS, ALARMS, AUTH, QUOTAS):
        reader.verify(table)
    reader.verify(HISTORY, history_sum)


def _other_buckets(reader: Reader, applied: tables.Applied) -> Iterator[Bucket]:
    """Yields all buckets except the key bucket."""
    yield schema.ALARM, _alarms(reader)
    auth, roles, accounts = users.to_etcd(reader)
    yield schema.AUTH, auth
    yield schema.AUTH_ROLES, roles
    yield schema.AUTH_USERS, accounts
    yield schema.CLUSTER, ((schema.CLUSTER_VERSION, CLUSTER_VERSION.encode()),)
    quotas = list(_quotas(reader))
    if quotas:
        yield schema.QUOTAS, quotas
    yield schema.LEASE, _leases(reader)
    yield schema.MEMBERS, sorted(_members(reader))
    yield schema.MEMBERS_REMOVED, sorted(_removed(reader))
    yield schema.META, sorted(_meta(reader, applied))


class History:
    """The contents of the key bucket: all versions that are readable after the last compaction. They are divided into
    runs: groups of consecutive versions that are each written as one leaf.

    The run boundaries depend only on those versions, so members write the same file regardless of how far their
    compaction has progressed."""

    def __init__(self, reader: Reader) -> None:
        """Reads only the sizes of all versions, which is much faster than reading the versions themselves."""
        reader.see_one_commit()
        self._reader = reader
        self.applied = applied = tables.load_applied(reader)
        self._readable_flags: bytearray | None = None  # a flag per stored version; None if all are readable
        self.checksum: int | None = None
        """The checksum of the history table, once runs() has read all of it. It stays None during a compaction."""
        sizes = reader.history_sizes()
        if applied.compacted_to < applied.compact_revision:
            is_readable = partial(reader.is_readable, applied.compact_revision)
            self._readable_flags = bytearray(map(is_readable, reader.history_records()))
            sizes = compress(sizes, self._readable_flags)
        self._counts = array("I")  # the number of versions in each run
        self.leaf_sizes = array("Q")
        """An upper bound on the size of each run's leaf, in bytes."""
        self._plan(sizes)

    def _plan(self, sizes: Iterator[int]) -> None:
        """Divides the versions into runs, given the size of each version."""
        count = size = 0
        while batch := list(islice(sizes, 8 * RUN_SLACK_VERSIONS)):
            # Small versions are summed in one batch, which is faster.
            step = len(batch) if sum(batch) < RUN_BYTES else RUN_SLACK_VERSIONS
            for at in range(0, len(batch), step):
                group = batch[at : at + step]
                count += len(group)
                size += sum(group)
                if size >= RUN_BYTES:
                    self._add_run(count, size)
                    count = size = 0
        if count or not self._counts:
            self._add_run(count, size)

    def _add_run(self, count: int, size: int) -> None:
        self._counts.append(count)
        self.leaf_sizes.append(HEADER.size + size + _LEAF_OVERHEAD_BYTES * count)

    def runs(self) -> Iterator[Run]:
        """Yields etcd's keys and values for each run. Values may be memoryviews, which are valid only during the
        reader's transaction."""
        return map(_encode, self._versions())

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        for keys, values in self.runs():
            yield from zip(keys, map(bytes, values), strict=True)

    def _versions(self) -> Iterator[list[Version]]:
        """Yields the versions of each run."""
        if self._readable_flags is not None:
            versions = compress(self._reader.history_records(), self._readable_flags)
            for count in self._counts:
                yield list(islice(versions, count))
            return
        position, total = b"", 0
        for count, size in zip(self._counts, self.leaf_sizes):
            views = size > count * _VIEWS_ABOVE_BYTES
            run = list(islice(self._reader.history_records(position, views=views), count))
            total += sum_of(run)
            yield run
            if run:
                last_position, _ = run[-1]
                position = bytes(last_position) + b"\0"  # the lowest key after last_position
        self.checksum = total


def _encode(versions: Sequence[Version]) -> Run:
    """Returns etcd's keys and values for `versions`."""
    if not versions:
        return (), ()
    revisions, records = zip(*versions, strict=True)
    keys, values = _etcd_revisions(revisions), list(map(_value_of, records))
    if any(map(_flags_of, records)):
        for at, record in enumerate(records):
            if _flags_of(record):
                keys[at] += _TOMBSTONE_SUFFIX
                values[at] = KeyValue(key=key_of(b"".join((revisions[at], record)))).SerializeToString()
    return keys, values


def _etcd_revisions(revisions: Sequence[Buffer]) -> list[bytes]:
    """Returns etcd's keys for `revisions`, with b"_" and four zero bytes between the main revision and the
    sub-revision. The bytes are copied column by column, which is faster than one revision at a time."""
    count, joined = len(revisions), b"".join(revisions)
    encoded = bytearray(schema.REVISION_BYTES * count)
    encoded[_MAIN_REVISION_BYTES :: schema.REVISION_BYTES] = b"_" * count
    for column in range(_REVISION_BYTES):
        etcd_column = (
            column if column < _MAIN_REVISION_BYTES else column + schema.REVISION_BYTES - _REVISION_BYTES
        )
        encoded[etcd_column :: schema.REVISION_BYTES] = joined[column::_REVISION_BYTES]
    return list(struct.unpack(f"{schema.REVISION_BYTES}s" * count, encoded))


def _alarms(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    alarms = (
        AlarmMember(memberID=stored.memberID, alarm=stored.alarm) for stored in tables.load_alarms(reader)
    )
    return iter(sorted((alarm.SerializeToString(), b"") for alarm in alarms))


def _leases(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    for key, value in reader.table(LEASES):
        record = LeaseRecord.FromString(value)
        record.remaining_ms = record.grant_index = 0
        lease = Lease(ID=record.ID, TTL=-(-record.ttl_ms // 1000))  # in seconds, rounded up
        if record != LeaseRecord(ID=lease.ID, ttl_ms=lease.TTL * 1000):
            # This field keeps the TTL in milliseconds, and the data that an announcer needs to resume the lease.
            lease.kvstore = record.SerializeToString()
        yield key, lease.SerializeToString()


def _quotas(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yields the quota records without their usage, which can be recomputed from the keys."""
    for prefix, value in reader.table(QUOTAS):
        record = QuotaRecord.FromString(value)
        record.used_bytes = record.used_keys = 0
        yield prefix, record.SerializeToString()


def _members(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    learners = {*_conf(reader).learners, *_conf(reader).learners_next}
    for _, value in reader.table(MEMBERS):
        member = MemberRecord.FromString(value).member
        member.isLearner = member.ID in learners
        yield schema.member_key(member.ID), schema.encode_member(member)


def _removed(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    for member_id in Cluster(reader).removed:
        yield schema.member_key(member_id), schema.REMOVED


def _meta(reader: Reader, applied: tables.Applied) -> Iterator[tuple[bytes, bytes]]:
    yield schema.CONSISTENT_INDEX, schema.U64.pack(applied.entry_index)
    yield schema.TERM, schema.U64.pack(applied.term)
    conf = _conf(reader)
    yield (
        schema.CONF_STATE,
        schema.encode_conf_state(conf.voters, conf.learners, conf.voters_outgoing, conf.learners_next),
    )
    if applied.compact_revision:
        revision = schema.encode_revision(applied.compact_revision, 0)
        yield schema.SCHEDULED_COMPACT, revision
        yield schema.FINISHED_COMPACT, revision


def _conf(reader: Reader) -> ConfState:
    stored = reader.get(META, tables.CONF_KEY)
    return membership.decode(stored)[0] if stored else membership.EMPTY_CONF
