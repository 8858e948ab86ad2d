"""Loads etcd's database into an empty LMDB database. Reads the history once, in batches, to use little memory.

All versions of keys with their revisions and leases are loaded, as are the leases, users, roles, authentication state
and compaction progress. Members and alarms are not loaded, because they belong to the old cluster.

The links between versions of a key (kvstore/member/state/encoding/records.py) are created as for new writes. A version
whose predecessor was compacted has no link, as after a compaction by kvstore.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Bucket, Database
from kvstore.member.snapshot import users
from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    ANCHOR_EVERY,
    DEPTH_AND_FLAGS,
    DEPTH_AT,
    FLAGS_AT,
    KV_AT,
    LEASE_KEYS,
    LEASES,
    NO_REVISION,
    QUOTAS,
    REVISION,
    SUB_MAX,
)
from kvstore.member.state.mvcc.quotas import PREFIX_BYTES_MAX, Quota, Quotas
from kvstore.member.state.storage.process import commit, encode_frame
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.tables import attachment, lease_place
from kvstore.pb.internal_pb2 import LeaseRecord, QuotaRecord
from kvstore.pb.leasepb_pb2 import Lease
from kvstore.pb.mvccpb_pb2 import KeyValue

BATCH_RECORDS = 20_000
BATCH_BYTES = 8 << 20
_REVISION_MAX = (1 << 63) - 1

Progress = Callable[[int], object]
"""Called with the number of bytes loaded so far."""


@dataclass
class Loaded:
    """Counts and revisions of an imported database."""

    revision: int = 1
    compact_revision: int = 0  # the last compaction, finished or not
    finished_compaction: int = 0  # the last compaction whose versions have all been deleted
    versions: int = 0  # summed over all keys
    keys: int = 0
    leases: int = 0
    attached: int = 0  # keys with a lease
    users: list[str] = field(default_factory=list)
    roles: list[str] = field(default_factory=list)
    auth_enabled: bool = False
    quotas: int = 0
    alarms: int = 0
    members: int = 0


def load(database: Database, env: Any, tables: list[Any], progress: Progress | None = None) -> Loaded:
    """Loads the database into empty LMDB tables. Raises BadDatabase, after which the tables are incomplete."""
    loading = _Loading(database, env, tables, progress)
    try:
        return loading.run()
    except DecodeError as error:
        raise BadDatabase(f"cannot parse a message: {error}") from None
    finally:
        loading.reader.close()


class _Loading:
    """Holds the state of one call of load()."""

    def __init__(self, database: Database, env: Any, tables: list[Any], progress: Progress | None) -> None:
        self._database = database
        self._env = env
        self._tables = tables
        self._progress = progress
        self._done_bytes = 0
        self._generation = 0  # number of the last commit
        for name, bucket in database.root:
            if not isinstance(bucket, Bucket):
                raise BadDatabase(f"{name[:64]!r} is not a bucket")
        if database.bucket(schema.KEY) is None:
            raise BadDatabase("the database has no bucket of keys, so it is not etcd's")
        self.reader = Reader(env, tables)
        self.loaded = Loaded()

    def run(self) -> Loaded:
        loaded = self.loaded
        meta = dict(self._database.values(schema.META))
        loaded.finished_compaction = _revision_in(meta, schema.FINISHED_COMPACT)
        scheduled = _revision_in(meta, schema.SCHEDULED_COMPACT)
        loaded.compact_revision = max(scheduled, loaded.finished_compaction)
        self._versions()
        # Compaction may have deleted all versions of the last revisions, but the revision itself must stay.
        loaded.revision = max(loaded.revision, loaded.compact_revision)
        leases = self._leases()
        quotas = self._quotas()
        self._count_and_attach(leases, quotas)
        self._store([], {(QUOTAS, prefix): record for prefix, record in quotas.take_changed()})
        self._users()
        loaded.alarms = sum(1 for _ in self._database.values(schema.ALARM))
        loaded.members = sum(1 for _ in self._database.values(schema.MEMBERS))
        return loaded

    def _versions(self) -> None:
        """Stores all versions of all keys."""
        records: list[bytes] = []
        latest: dict[bytes, bytes] = {}  # key -> its latest record in this batch
        size, main, stored = 0, 1, self.reader.latest
        for revision, value in self._database.values(schema.KEY):
            main, sub, tombstone = schema.decode_revision(revision)
            if not 0 < main <= _REVISION_MAX or sub > SUB_MAX:
                raise BadDatabase(f"revision {main} sub {sub} is out of range")
            kv = KeyValue.FromString(value)
            key = kv.key
            if not key:
                continue  # the marker of a revision that `etcdutl snapshot restore --bump-revision` has set
            if tombstone:
                value = KeyValue(key=key, mod_revision=main).SerializeToString()
            elif kv.mod_revision != main:
                raise BadDatabase(f"{key[:64]!r} of revision {kv.mod_revision} is stored at {main}")
            elif value[0] != 0x0A:
                value = kv.SerializeToString()  # the key must come first
            before = latest.get(key) or stored(key)
            record = b"".join((REVISION.pack(main, sub), _links(before, tombstone), value))
            latest[key] = record
            records.append(record)
            size += len(record)
            if size >= BATCH_BYTES or len(records) >= BATCH_RECORDS:
                self._store(records, {})
                records, latest, size = [], {}, 0
        self._store(records, {})
        self.loaded.revision = main

    def _store(self, records: list[bytes], operations: dict[tuple[int, bytes], bytes | None]) -> None:
        """Commits versions and rows to LMDB. `operations` maps (table, key) to a value, or to None to delete it."""
        self._generation += 1
        frame = encode_frame(self._generation, records, [], [], operations)
        commit(self._env, self._tables, memoryview(frame))
        self.reader.renew()
        self.loaded.versions += len(records)
        if self._progress is not None and records:
            self._done_bytes += len(frame)
            self._progress(self._done_bytes)

    def _leases(self) -> set[int]:
        operations: dict[tuple[int, bytes], bytes | None] = {}
        leases: set[int] = set()
        for _, value in self._database.values(schema.LEASE):
            lease = Lease.FromString(value)
            if not lease.ID or lease.TTL <= 0:
                raise BadDatabase(f"invalid lease {lease.ID} with a TTL of {lease.TTL} s")
            leases.add(lease.ID)
            record = LeaseRecord.FromString(lease.kvstore)
            if not lease.kvstore:
                record = LeaseRecord(ID=lease.ID, ttl_ms=lease.TTL * 1000)
            elif record.ID != lease.ID or record.ttl_ms <= 0:
                raise BadDatabase(f"lease {lease.ID} holds the record of {record.ID}, {record.ttl_ms} ms")
            operations[LEASES, lease_place(lease.ID)] = record.SerializeToString()
            if len(operations) >= BATCH_RECORDS:
                self._store([], operations)
                operations = {}
        self._store([], operations)
        self.loaded.leases = len(leases)
        return leases

    def _quotas(self) -> Quotas:
        """Loads the prefix quotas, which only kvstore's snapshots contain."""
        quotas = Quotas()
        for prefix, value in self._database.values(schema.QUOTAS):
            record = QuotaRecord.FromString(value)
            if not 0 < len(prefix) <= PREFIX_BYTES_MAX or record.prefix != prefix:
                raise BadDatabase(f"invalid quota on {prefix[:64]!r}")
            quotas.put_in(Quota(prefix, record.bytes_max, record.keys_max, record.qps_max))
        self.loaded.quotas = len(quotas)
        return quotas

    def _users(self) -> None:
        auth = users.from_etcd(
            *map(self._database.values, (schema.AUTH, schema.AUTH_ROLES, schema.AUTH_USERS))
        )
        self._store([], auth.operations)
        loaded = self.loaded
        loaded.users, loaded.roles, loaded.auth_enabled = auth.users, auth.roles, auth.enabled

    def _count_and_attach(self, leases: set[int], quotas: Quotas) -> None:
        """Counts keys, and attaches each to the lease of its latest version, as etcd does at its start. Uses a separate
        reader, because _store() renews the other one."""
        operations: dict[tuple[int, bytes], bytes | None] = {}
        loaded, reader = self.loaded, Reader(self._env, self._tables)
        try:
            for key, record in reader.keys(b"", None):
                if record[FLAGS_AT]:
                    continue
                loaded.keys += 1
                if not leases and not quotas:
                    continue
                kv = KeyValue.FromString(bytes(record[KV_AT:]))
                quotas.put(key, len(kv.value), None)
                lease = kv.lease
                if lease not in leases:
                    continue
                loaded.attached += 1
                row_key, content = attachment(lease, key)
                operations[LEASE_KEYS, row_key] = content
                if len(operations) >= BATCH_RECORDS:
                    self._store([], operations)
                    operations = {}
        finally:
            reader.close()
        self._store([], operations)


def _links(before: bytes | None, tombstone: bool) -> bytes:
    """Returns the encoded fields previous, anchor, depth and flags of the version that follows `before`."""
    if before is None:
        return NO_REVISION + NO_REVISION + DEPTH_AND_FLAGS[0][tombstone]
    depth, own = before[DEPTH_AT], before[: REVISION.size]
    anchor = before[ANCHOR_AT:DEPTH_AT] if depth else own
    return own + anchor + DEPTH_AND_FLAGS[(depth + 1) % ANCHOR_EVERY][tombstone]


def _revision_in(meta: dict[bytes, bytes], name: bytes) -> int:
    found = meta.get(name)
    return schema.decode_revision(found)[0] if found else 0
