"""Writes keys and records the acknowledged writes, which are the events that watchers must receive."""

import asyncio
import contextlib
import itertools
import time
from collections import defaultdict

from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, TXN
from kvstore.pb.etcdserverpb_pb2 import PutRequest, PutResponse, RequestOp, TxnRequest, TxnResponse

VALUE = b"v" * 100
TIMEOUT_S = 120.0
"""Seconds after which a scenario stops waiting for a server. The slowest step takes a fraction of this time."""


class Writer:
    """Sends writes through its connections in rotation. The methods that write raise CallFailed and TimeoutError.

    Attributes:
        revisions: The revisions of the acknowledged writes, by key.
        sent_s: The time.perf_counter() at which each acknowledged write was sent, by revision.
    """

    def __init__(self, connections):
        self._connections = itertools.cycle(connections)
        self.revisions = defaultdict(list)
        self.sent_s = {}

    async def put(self, key, value=VALUE):
        """Writes one key, and returns the revision."""
        return await self._write(PUT, PutRequest(key=key, value=value), PutResponse, [key])

    async def put_atomically(self, keys):
        """Writes up to 128 keys in one transaction, and returns the revision. The keys must be in ascending order."""
        puts = [RequestOp(request_put=PutRequest(key=key, value=VALUE)) for key in keys]
        return await self._write(TXN, TxnRequest(success=puts), TxnResponse, keys)

    async def put_steadily(self, pairs, per_s):
        """Writes pairs of a key and a value at a fixed rate, however slowly the server responds. Returns when all
        writes are acknowledged."""
        started_s, puts = time.perf_counter(), []
        try:
            for number, (key, value) in enumerate(pairs):
                await asyncio.sleep(started_s + number / per_s - time.perf_counter())
                puts.append(asyncio.create_task(self.put(key, value)))
            await asyncio.gather(*puts)
        finally:
            await _cancel(puts)

    @contextlib.asynccontextmanager
    async def putting_steadily(self, pairs, per_s):
        """Runs put_steadily() until the block ends, and then waits for the outstanding acknowledgments."""
        ended = asyncio.Event()
        until_ended = itertools.takewhile(lambda _: not ended.is_set(), pairs)
        task = asyncio.create_task(self.put_steadily(until_ended, per_s))
        try:
            yield
            ended.set()
            await task
        finally:
            await _cancel([task])

    def events(self, key, range_end=b""):
        """Returns the revision and the key of each acknowledged write to a key or a range, in ascending order."""
        keys = [other for other in self.revisions if key <= other < range_end] if range_end else [key]
        return sorted((revision, key) for key in keys for revision in self.revisions.get(key, ()))

    async def _write(self, path, request, response_type, keys):
        message, sent_s = request.SerializeToString(), time.perf_counter()
        async with asyncio.timeout(TIMEOUT_S):
            response = await next(self._connections).ask(path, message)
        revision = response_type.FromString(response).header.revision
        self.sent_s[revision] = sent_s
        for key in keys:
            self.revisions[key].append(revision)
        return revision


@contextlib.asynccontextmanager
async def writer_for(endpoints):
    """Yields a Writer with one connection to each endpoint."""
    with contextlib.ExitStack() as stack:
        yield Writer(
            [
                stack.enter_context(contextlib.closing(await RawConnection.connect(endpoint)))
                for endpoint in endpoints
            ]
        )


async def for_each(items, function, in_flight):
    """Awaits function(item) for each item, with `in_flight` calls at a time. Raises the first exception."""
    remaining = iter(items)

    async def work():
        for item in remaining:
            await function(item)

    workers = [asyncio.create_task(work()) for _ in range(in_flight)]
    try:
        await asyncio.gather(*workers)
    finally:
        await _cancel(workers)


async def _cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
