"""Puts continuously and compacts, for the cases that measure how maintenance delays clients."""

import asyncio
import contextlib
import time

from benchmarks.cases.watch import newest_revision
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from kvstore.pb import etcdserverpb_pb2 as pb

COMPACT = "/etcdserverpb.KV/Compact"


@contextlib.asynccontextmanager
async def put_continuously(endpoint):
    """Puts continuously with a single client, and yields the list of latencies in seconds."""
    connection = await RawConnection.connect(endpoint)
    put = pb.PutRequest(key=b"beside", value=b"v" * 256).SerializeToString()
    latencies_s = []
    is_running = True

    async def put_in_a_loop():
        while is_running or not latencies_s:
            started = time.perf_counter()
            await connection.ask(PUT, put)
            latencies_s.append(time.perf_counter() - started)

    for _ in range(20):
        await connection.ask(PUT, put)
    task = asyncio.ensure_future(put_in_a_loop())
    try:
        yield latencies_s
        is_running = False
        await task  # the last put may be the one that has waited longest
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        connection.close()


async def compact(endpoint, revision=0):
    """Compacts up to a revision, by default the newest, and waits until the versions are removed from the disk. Returns
    the revision."""
    connection = await RawConnection.connect(endpoint)
    target = revision or await newest_revision(endpoint)
    request = pb.CompactionRequest(revision=target, physical=True)
    await connection.ask(COMPACT, request.SerializeToString())
    connection.close()
    return target
