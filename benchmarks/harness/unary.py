"""Unary calls with different requests. h2load can only repeat one request, so these use the raw client."""

import asyncio
import time
from itertools import islice

from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from kvstore.pb.etcdserverpb_pb2 import PutRequest, RequestOp, TxnRequest

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"


async def pipeline(connections, path, requests, in_flight):
    """Sends all requests, with in_flight calls at a time on each connection. Returns the latencies in seconds. Raises
    LoadFailed at the first call that fails."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()
    latencies_s = []
    pending = 0

    def begin(connection):
        nonlocal pending
        request = next(requests, None)
        if request is None:
            if not pending and not done.done():
                done.set_result(None)
            return
        pending += 1
        started = time.perf_counter()
        connection.call(path, request, None, ended(connection, started))

    def ended(connection, started):
        def end(status):
            nonlocal pending
            pending -= 1
            latencies_s.append(time.perf_counter() - started)
            if status and not done.done():
                done.set_exception(LoadFailed(f"{path}: {status}"))
            elif not done.done():
                begin(connection)

        return end

    for connection in connections:
        for _ in range(in_flight):
            begin(connection)
    await done
    return latencies_s


def puts(prefix, count, value_bytes=256, first=0):
    """Yields encoded PutRequests for `count` keys: the prefix and eight digits, from `first` on."""
    value = b"v" * value_bytes
    for number in range(first, first + count):
        yield PutRequest(key=f"{prefix}{number:08}".encode(), value=value).SerializeToString()


def group_in_txns(puts, count):
    """Yields encoded transactions with up to `count` puts each."""
    while batch := list(islice(puts, count)):
        yield TxnRequest(success=[RequestOp(request_put=put) for put in batch]).SerializeToString()


async def fill(endpoint, prefix, count, value_bytes=256, first=0, puts_per_txn=1):
    """Writes `count` keys, `puts_per_txn` in each transaction. Returns the puts per second."""
    connections = [await RawConnection.connect(endpoint) for _ in range(8)]
    requests = puts(prefix, count, value_bytes, first)
    started = time.perf_counter()
    try:
        if puts_per_txn > 1:
            await pipeline(
                connections, TXN, group_in_txns(map(PutRequest.FromString, requests), puts_per_txn), 64
            )
        else:
            await pipeline(connections, PUT, requests, 64)
    finally:
        for connection in connections:
            connection.close()
    return count / (time.perf_counter() - started)
