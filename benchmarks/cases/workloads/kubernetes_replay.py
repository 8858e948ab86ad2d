"""Sends the generated requests of a Kubernetes control plane to a server, and verifies all responses and events."""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from random import Random
from typing import NamedTuple

from google.protobuf.message import Message

from benchmarks.cases.workloads.kubernetes_mix import EVENTS, WATCHED, Request, Verb, Wave, prefix_of
from benchmarks.harness.go_client import GoConnection
from benchmarks.harness.load import LoadFailed
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.mvccpb_pb2 import Event, KeyValue

PINGS_PER_REQUEST = 0.7
"""The recording has 7,526 PINGs for 12,800 requests. The value is higher because some PINGs are suppressed."""
LEASE_TTL_S = 3660
PAGE_KEYS = 500
WAIT_S = 60.0
"""The longest wait for a wave or for outstanding watch responses, in seconds."""
_NOISE = Random(0).randbytes(1 << 20)


class Version(NamedTuple):
    """A version of a key. The default stands for a key that does not exist."""

    mod_revision: int = 0
    value_hash: int = hash(b"")
    lease: int = 0


class Change(NamedTuple):
    """The contents of a watch event."""

    revision: int
    is_delete: bool
    key: bytes
    version: Version
    previous: Version


def _version(kv: KeyValue) -> Version:
    return Version(kv.mod_revision, hash(kv.value), kv.lease)


def _expect(operation: object, actual: object, expected: object) -> None:
    if actual != expected:
        raise LoadFailed(f"wrong result of {operation}: got {actual!s:.300}, expected {expected!s:.300}")


def _range_of(kind: str) -> dict[str, bytes]:
    return {"key": prefix_of(kind), "range_end": prefix_of(kind)[:-1] + b"0"}


class Replay:
    """An API server for one empty store. Call connect(), run() and close(). A wrong result raises LoadFailed."""

    def __init__(self) -> None:
        self._random = Random(0)
        self._connections: dict[str, GoConnection] = {}
        self._streams: dict[str, int] = {}
        self._locks: dict[bytes, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._stored: dict[bytes, Version] = {}
        self._written: dict[str, list[Change]] = defaultdict(list)
        self._watched: dict[str, list[Change]] = defaultdict(list)
        self._created = 0
        self._lease = 0
        self._revision = 1
        self._compacted = 0

    @property
    def event_count(self) -> int:
        return sum(map(len, self._watched.values()))

    async def connect(self, endpoint: str, tls: ssl.SSLContext | None) -> None:
        """Opens a connection for each kind, and waits until its watch is created."""
        for kind in (EVENTS, *WATCHED):
            self._connections[kind] = await GoConnection.connect(endpoint, tls)
        for kind in WATCHED:
            create = pb.WatchCreateRequest(
                **_range_of(kind), start_revision=2, prev_kv=True, progress_notify=True
            )
            self._streams[kind] = self._connections[kind].open(
                "/etcdserverpb.Watch/Watch",
                partial(self._on_watch_response, kind),
                message=pb.WatchRequest(create_request=create).SerializeToString(),
            )
        await self._wait(lambda: self._created == len(WATCHED))
        _expect("creating the watches", self._created, len(WATCHED))

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    async def run(self, waves: Iterable[Wave]) -> None:
        """Sends all requests, and verifies that every watch has received exactly the changes of its kind."""
        for wave in waves:
            requests = iter(wave.requests)
            async with asyncio.timeout(WAIT_S):
                await asyncio.gather(*(self._work(requests) for _ in range(wave.concurrency)))
        revisions = sorted(change.revision for changes in self._written.values() for change in changes)
        _expect("the revisions of the writes", revisions, list(range(2, self._revision + 1)))
        await self._wait(
            lambda: all(len(self._watched[kind]) >= len(self._written[kind]) for kind in WATCHED)
        )
        for kind in WATCHED:
            _expect(f"counting the events of {kind}", len(self._watched[kind]), len(self._written[kind]))
            for actual, expected in zip(self._watched[kind], sorted(self._written[kind])):
                _expect(f"the watch of {kind}", actual, expected)

    async def commit(self) -> None:
        """Makes the server commit all writes to its database, with a physical compaction of one more revision."""
        self._compacted += 1
        await self._ask(EVENTS, "KV/Compact", pb.CompactionRequest(revision=self._compacted, physical=True))

    async def _wait(self, is_done: Callable[[], bool]) -> None:
        """Returns when is_done() is true, or after WAIT_S."""
        for _ in range(round(WAIT_S / 0.01)):
            if is_done():
                return
            await asyncio.sleep(0.01)

    def _on_watch_response(self, kind: str, data: bytes) -> None:
        response = pb.WatchResponse.FromString(data)
        self._created += response.created and not response.canceled
        for event in response.events:
            kv, is_delete = event.kv, event.type == Event.DELETE
            version = Version() if is_delete else _version(kv)
            self._watched[kind].append(
                Change(kv.mod_revision, is_delete, kv.key, version, _version(event.prev_kv))
            )

    async def _work(self, requests: Iterator[Request]) -> None:
        for request in requests:
            async with self._locks[request.key]:
                await self._send(request)

    async def _send(self, request: Request) -> None:
        kind = request.kind
        match request.verb:
            case Verb.GET | Verb.GET_MISSING:
                response = await self._ask(kind, "KV/Range", pb.RangeRequest(key=request.key, limit=1))
                self._check_get(request, pb.RangeResponse.FromString(response))
            case Verb.LIST:
                await self._list(request)
            case Verb.PROGRESS:
                progress = pb.WatchRequest(progress_request=pb.WatchProgressRequest())
                self._connections[kind].send(self._streams[kind], progress.SerializeToString())
            case Verb.GRANT:
                granted = await self._ask(kind, "Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=LEASE_TTL_S))
                self._lease = pb.LeaseGrantResponse.FromString(granted).ID
            case Verb.STATUS:
                status = await self._ask(kind, "Maintenance/Status", pb.StatusRequest())
                _expect(request, pb.StatusResponse.FromString(status).header.revision, self._revision)
            case Verb.COMPACT:
                # The API server keeps recent history, so that no watch falls behind the compaction.
                self._compacted = self._revision * 2 // 3
                await self._ask(kind, "KV/Compact", pb.CompactionRequest(revision=self._compacted))
            case _:
                await self._write(request)

    async def _ask(self, kind: str, method: str, message: Message) -> bytes:
        connection = self._connections[kind]
        response = await connection.ask(f"/etcdserverpb.{method}", message.SerializeToString())
        if self._random.random() < PINGS_PER_REQUEST:
            connection.ping()
        return response

    def _check_get(self, request: Request, response: pb.RangeResponse) -> None:
        expected = [(request.key, self._stored[request.key])] if request.key in self._stored else []
        _expect(request, [(kv.key, _version(kv)) for kv in response.kvs], expected)

    async def _list(self, request: Request) -> None:
        page = pb.RangeRequest(**_range_of(request.kind), limit=PAGE_KEYS)
        response = pb.RangeResponse.FromString(await self._ask(request.kind, "KV/Range", page))
        prefix = page.key
        expected = sorted(item for item in self._stored.items() if item[0].startswith(prefix))
        _expect(request, response.count, len(expected))
        _expect(request, [(kv.key, _version(kv)) for kv in response.kvs], expected[:PAGE_KEYS])

    async def _write(self, request: Request) -> None:
        verb, kind, key, value_bytes = request
        previous = self._stored.get(key, Version())
        is_stale = verb in (Verb.STALE_UPDATE, Verb.STALE_DELETE)
        is_delete = verb in (Verb.DELETE, Verb.STALE_DELETE)
        start = self._random.randrange(len(_NOISE) - value_bytes)
        value, lease = _NOISE[start : start + value_bytes], self._lease if kind == EVENTS else 0
        txn = pb.TxnRequest()
        txn.compare.add(key=key, target=pb.Compare.MOD, mod_revision=previous.mod_revision - is_stale)
        if is_delete:
            txn.success.add(request_delete_range=pb.DeleteRangeRequest(key=key))
        else:
            txn.success.add(request_put=pb.PutRequest(key=key, value=value, lease=lease))
        if verb is not Verb.CREATE:
            txn.failure.add(request_range=pb.RangeRequest(key=key))
        response = pb.TxnResponse.FromString(await self._ask(kind, "KV/Txn", txn))
        _expect(request, response.succeeded, not is_stale)
        if is_stale:
            self._check_get(request, response.responses[0].response_range)
            return
        revision = response.header.revision
        self._revision = max(self._revision, revision)
        if is_delete:
            _expect(request, response.responses[0].response_delete_range.deleted, 1)
            version = Version()
            del self._stored[key]
        else:
            version = self._stored[key] = Version(revision, hash(value), lease)
        self._written[kind].append(Change(revision, is_delete, key, version, previous))
