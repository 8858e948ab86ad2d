"""Loads etcd's database into an empty LMDB database.

All versions of keys with their revisions and leases are loaded, as are the leases, users, roles, authentication state
and compaction progress. Members and alarms are not loaded, because they belong to the old cluster.

The package bulk_load loads the versions of keys, and this module loads everything else.
"""

from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.backup.bulk_load.plan import Plan, Progress
from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Bucket, Database
from kvstore.member.snapshot import users
from kvstore.member.state.encoding.key_ranges import prefix_range
from kvstore.member.state.encoding.long_keys import TREE_VERSION
from kvstore.member.state.encoding.records import FLAGS_AT, KV_AT, LEASE_KEYS, LEASES, LONG_KEYS, META, QUOTAS
from kvstore.member.state.mvcc.quotas import PREFIX_BYTES_MAX, Quota, Quotas
from kvstore.member.state.storage.process import commit, encode_frame
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.tables import FEATURE_VERSION_KEY, ID, attachment, lease_db_key
from kvstore.pb.internal_pb2 import LeaseRecord, QuotaRecord
from kvstore.pb.leasepb_pb2 import Lease
from kvstore.pb.mvccpb_pb2 import KeyValue

BATCH_RECORDS = 20_000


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


def load(database: Database, env: Any, tables: list[Any], progress: Progress) -> Loaded:
    """Loads the database into empty LMDB tables. Raises BadDatabase and OSError, which leave them incomplete."""
    try:
        return _Loader(database, env, tables, progress).run()
    except DecodeError as error:
        raise BadDatabase(f"cannot parse a message: {error}") from None


class _Loader:
    """Holds the state of one call of load()."""

    def __init__(self, database: Database, env: Any, tables: list[Any], progress: Progress) -> None:
        self._database = database
        self._env = env
        self._tables = tables
        self._progress = progress
        for name, bucket in database.root:
            if not isinstance(bucket, Bucket):
                raise BadDatabase(f"{name[:64]!r} is not a bucket")
        if database.bucket(schema.KEY) is None:
            raise BadDatabase("the database has no bucket of keys, so it is not etcd's")
        self.loaded = Loaded()

    def run(self) -> Loaded:
        loaded = self.loaded
        meta = dict(self._database.values(schema.META))
        loaded.finished_compaction = _revision_in(meta, schema.FINISHED_COMPACT)
        scheduled_compaction = _revision_in(meta, schema.SCHEDULED_COMPACT)
        loaded.compact_revision = max(scheduled_compaction, loaded.finished_compaction)
        self._load_versions(self._load_leases())
        # Compaction may have deleted all versions of the last revisions, but the store's revision must not
        # decrease.
        loaded.revision = max(loaded.revision, loaded.compact_revision)
        quotas = self._load_quotas()
        self._count_usage(quotas)
        self._store({(QUOTAS, prefix): record for prefix, record in quotas.take_changed()})
        self._load_users()
        loaded.alarms = sum(1 for _ in self._database.values(schema.ALARM))
        loaded.members = sum(1 for _ in self._database.values(schema.MEMBERS))
        return loaded

    def _load_versions(self, leases: set[int]) -> None:
        """Stores all versions of all keys, and attaches each key to the lease of its latest version, as etcd does at
        its start."""
        loaded = self.loaded
        with Plan(self._database, self._env, self._tables, self._progress) as plan:
            loaded.versions, loaded.revision = plan.index()
            for count, leased_keys in plan.store_keys(with_leases=bool(leases)):
                rows = [attachment(lease, key) for lease, key in leased_keys if lease in leases]
                self._store({(LEASE_KEYS, row_key): content for row_key, content in rows})
                loaded.keys += count
                loaded.attached += len(rows)
            plan.store_history()
        with self._env.begin() as txn:
            has_trees = txn.stat(self._tables[LONG_KEYS])["entries"]
        if has_trees:  # long keys with a common prefix require data format 3
            self._store({(META, FEATURE_VERSION_KEY): ID.pack(TREE_VERSION)})

    def _store(self, operations: dict[tuple[int, bytes], bytes | None]) -> None:
        """Commits rows to LMDB. `operations` maps (table, key) to a value."""
        if operations:
            commit(self._env, self._tables, memoryview(encode_frame(0, [], [], [], operations)))

    def _load_leases(self) -> set[int]:
        """Stores the leases, and returns their IDs."""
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
            operations[LEASES, lease_db_key(lease.ID)] = record.SerializeToString()
            if len(operations) >= BATCH_RECORDS:
                self._store(operations)
                operations = {}
        self._store(operations)
        self.loaded.leases = len(leases)
        return leases

    def _load_quotas(self) -> Quotas:
        """Loads the prefix quotas, which only kvstore's snapshots contain."""
        quotas = Quotas()
        for prefix, value in self._database.values(schema.QUOTAS):
            record = QuotaRecord.FromString(value)
            if not 0 < len(prefix) <= PREFIX_BYTES_MAX or record.prefix != prefix:
                raise BadDatabase(f"invalid quota on {prefix[:64]!r}")
            quotas.add(Quota(prefix, record.bytes_max, record.keys_max, record.qps_max))
        self.loaded.quotas = len(quotas)
        return quotas

    def _load_users(self) -> None:
        """Stores the users, the roles and whether authentication is enabled."""
        auth = users.from_etcd(
            *map(self._database.values, (schema.AUTH, schema.AUTH_ROLES, schema.AUTH_USERS))
        )
        self._store(auth.operations)
        loaded = self.loaded
        loaded.users, loaded.roles, loaded.auth_enabled = auth.users, auth.roles, auth.enabled

    def _count_usage(self, quotas: Quotas) -> None:
        """Adds the existing keys to the usage of their quotas. Scanning the outermost prefixes covers nested quotas
        too."""
        reader = Reader(self._env, self._tables)
        try:
            for quota in quotas.all():
                if quota.outer is None:
                    for key, record in reader.keys(*prefix_range(quota.prefix)):
                        if not record[FLAGS_AT]:
                            quotas.put(key, len(KeyValue.FromString(bytes(record[KV_AT:])).value), None)
        finally:
            reader.close()


def _revision_in(meta: dict[bytes, bytes], name: bytes) -> int:
    encoded = meta.get(name)
    return schema.decode_revision(encoded)[0] if encoded else 0
