"""Measures compare-and-swap under contention: all clients increment the same key."""

import asyncio
import time

from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, RANGE, TXN
from benchmarks.reports.figures import Figure
from kvstore.pb import etcdserverpb_pb2 as pb

CLIENTS = (1, 8, 32)
KEY = b"counter"


async def measure(bench):
    figures = []
    for clients in CLIENTS:
        values = {server: [] for server in bench.clusters}
        for server in bench.alternate():
            endpoint = bench.leaders[server].endpoint
            values[server].append(await swaps_per_s(endpoint, clients, bench.size(2.0, 0.5)))
        name = f"compare-and-swap of one key that succeeded, {clients} clients"
        figures.append(Figure("txn", name, "/s", values, float(clients)))
    return figures


async def swaps_per_s(endpoint, clients, seconds):
    connections = [await RawConnection.connect(endpoint) for _ in range(clients)]
    await connections[0].ask(PUT, pb.PutRequest(key=KEY, value=b"0").SerializeToString())
    started = time.perf_counter()
    done = await asyncio.gather(*(swap(one, started + seconds) for one in connections))
    took = time.perf_counter() - started
    for connection in connections:
        connection.close()
    return sum(done) / took


async def swap(connection, until):
    """Returns the number of swaps that succeeded."""
    read, done = pb.RangeRequest(key=KEY).SerializeToString(), 0
    while time.perf_counter() < until:
        (kv,) = pb.RangeResponse.FromString(await connection.ask(RANGE, read)).kvs
        same = pb.Compare(
            key=KEY, target=pb.Compare.MOD, result=pb.Compare.EQUAL, mod_revision=kv.mod_revision
        )
        put = pb.RequestOp(request_put=pb.PutRequest(key=KEY, value=b"%d" % (int(kv.value) + 1)))
        request = pb.TxnRequest(compare=[same], success=[put]).SerializeToString()
        done += pb.TxnResponse.FromString(await connection.ask(TXN, request)).succeeded
    return done
