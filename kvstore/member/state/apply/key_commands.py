"""Applies the commands on keys: put, delete and compaction. Pure."""

from collections.abc import Callable

from kvstore import errors
from kvstore.member.commands import (
    Kind,
)
from kvstore.member.state.apply.deletions import Deletions, selected_by
from kvstore.member.state.apply.responses import Body, LateDelete, LatePut, delete_response, put_response
from kvstore.member.state.encoding.protobuf import plain_put
from kvstore.member.state.encoding.records import KV_AT, LEASE_KEYS
from kvstore.member.state.lessor import Lessor
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.compaction import Compaction
from kvstore.member.state.mvcc.keyspace import Deleted, Keyspace
from kvstore.member.state.mvcc.versions import lease_of
from kvstore.member.state.storage.tables import attachment
from kvstore.member.state.storage.write_buffer import Latest, WriteBuffer
from kvstore.pb.etcdserverpb_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
)
from kvstore.shared.scheduler import Job


class KeyCommands:
    """Writes keys for all commands, and keeps their leases and quotas up to date."""

    def __init__(
        self,
        keyspace: Keyspace,
        write_buffer: WriteBuffer,
        lessor: Lessor,
        deletions: Deletions,
        compaction: Compaction,
    ) -> None:
        self.keyspace = keyspace
        self.deletions = deletions
        self._meter = keyspace.meter
        self._write_buffer = write_buffer
        self._lessor = lessor
        self._compaction = compaction
        self.copy_bytes_left = 0
        """While this is positive, stored values are copied into the responses of the current entry. Once it is used up,
        a response only refers to its values, and the member that responds to the client reads them later (the Late
        classes in responses.py)."""

    def copied(self, body: bytes) -> bytes:
        """Charges a response body that contains stored values to `copy_bytes_left`, and returns it."""
        self.copy_bytes_left -= len(body)
        return body

    def handlers(self) -> dict[int, Callable[[bytes], Body | Job[Body]]]:
        return {
            Kind.PUT: self._put,
            Kind.DELETE_RANGE: self._delete_range,
            Kind.COMPACT: self._compact,
        }

    def _put(self, payload: bytes) -> Body:
        plain_request = plain_put(payload)  # the fast path, for a put without options
        if plain_request is not None:
            key, value, lease = plain_request
            if lease and not self._lessor.exists(lease):
                raise errors.LeaseNotFound
            before = self.keyspace.current(key)
            quotas = self.keyspace.quotas
            if quotas is not None:
                quotas.admit_put(key, len(value), before)
            self.write_pair(key, value, lease, before)
            return b""
        request = PutRequest.FromString(payload)
        lease = request.lease
        if lease and not self._lessor.exists(lease):
            raise errors.LeaseNotFound
        if request.ignore_value or request.ignore_lease:
            before = self.keyspace.current(request.key)
            if before is None or not before.version:
                raise errors.KeyNotFound
        quotas = self.keyspace.quotas
        if quotas is not None and not request.ignore_value:
            quotas.admit_put(request.key, len(request.value), self.keyspace.current(request.key))
        return self.write_put(request)

    def write_put(self, request: PutRequest) -> Body:
        """Writes the key. The caller has checked that the lease exists and, with ignore_value or ignore_lease, that the
        key exists."""
        before = self.keyspace.current(request.key)
        value, lease = request.value, request.lease
        if request.ignore_value:
            value = ranges.value_of(before)
        if request.ignore_lease and before is not None:
            lease = before.lease
        self.write_pair(request.key, value, lease, before)
        if not request.prev_kv or before is None or not before.version:
            return b""
        if self.copy_bytes_left > 0:
            return self.copied(put_response(before.record[KV_AT:]))
        return LatePut(request.key, self.keyspace.read_revision)

    def write_pair(self, key: bytes, value: bytes, lease: int, before: Latest | None) -> None:
        """Writes a key. `before` must be keyspace.current(key). The caller has checked that the lease exists."""
        meter = self._meter
        meter.puts += 1
        meter.put_bytes += len(key) + len(value)
        self.keyspace.put(key, value, lease, before)
        old_lease = 0 if before is None else before.lease
        if lease != old_lease:
            self._move_to_lease(key, old_lease, lease)

    def lease_exists(self, lease_id: int) -> bool:
        return self._lessor.exists(lease_id)

    def _delete_range(self, payload: bytes) -> Body | Job[Body]:
        request = DeleteRangeRequest.FromString(payload)
        if request.range_end:
            return self.write_range_delete(request)
        return self.write_delete(request.key, request.prev_kv)

    def write_delete(self, key: bytes, prev_kv: bool) -> Body:
        """Deletes a single key."""
        self._meter.deletes += 1
        before = self.keyspace.current(key)
        if before is None or not before.version:
            return b""
        self.keyspace.delete([key], [before.record])
        if before.lease:
            self._move_to_lease(key, before.lease, 0)
        return self._response_with_prev_kvs([key], [before.record]) if prev_kv else delete_response(1)

    def write_range_delete(self, request: DeleteRangeRequest) -> Job[Body]:
        """Deletes a range."""
        self._meter.deletes += 1
        selection = selected_by(request)
        keys, records, next_key = self.keyspace.existing(selection.start, selection.end)
        if next_key is not None:
            deleted = yield from self.deletions.apply(selection)
            if deleted is None:
                return b""
            return LateDelete(deleted) if request.prev_kv else delete_response(deleted.size)
        self.keyspace.budget.charge(self.keyspace.budget.items // 8)  # the scan may have visited deleted keys
        self.keyspace.delete(keys, records)
        for key, lease in zip(keys, map(lease_of, records)):
            if lease:
                self._move_to_lease(key, lease, 0)
        return (
            self._response_with_prev_kvs(keys, records)
            if request.prev_kv and keys
            else delete_response(len(keys))
        )

    def _response_with_prev_kvs(self, keys: list[bytes], records: list[bytes]) -> Body:
        """Returns the response to a deletion with prev_kv that has just replaced the `records` of `keys`."""
        keyspace, count = self.keyspace, len(keys)
        if self.copy_bytes_left > 0:
            return self.copied(delete_response(count, [record[KV_AT:] for record in records]))
        first_sub = keyspace.change_count - count
        return LateDelete(Deleted(keyspace.read_revision, first_sub, count, (keys[0], keys[-1] + b"\0")))

    def _move_to_lease(self, key: bytes, old_lease: int, lease: int) -> None:
        """Detaches the key from its old lease and attaches it to another one. 0 stands for no lease."""
        operations = self._write_buffer.active_memtable.operations
        if old_lease:
            self._lessor.detach(old_lease, key)
            operations[LEASE_KEYS, attachment(old_lease, key)[0]] = None
        if lease:
            self._lessor.attach(lease, key)
            db_key, content = attachment(lease, key)
            operations[LEASE_KEYS, db_key] = content

    def _compact(self, payload: bytes) -> bytes:
        """Advances the compaction revision. Because compactions are log entries, reads and transactions on all members
        see them at the same point in history (see etcd bug 18667)."""
        revision, keyspace = CompactionRequest.FromString(payload).revision, self.keyspace
        if revision <= keyspace.compact_revision:
            raise errors.Compacted(keyspace.compact_revision)
        if revision > keyspace.revision:
            raise errors.FutureRevision
        keyspace.compact_revision = revision
        self._compaction.set_target(revision)
        return b""
