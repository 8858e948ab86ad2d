"""Measures table rows that each repeat one unary call. Every run of a server measures all rows."""

import asyncio
from typing import NamedTuple

from google.protobuf.message import Message

from benchmarks.harness.bench import client_of, scheme_of
from benchmarks.harness.load import LoadFailed, Shape, run_h2load, write_request
from benchmarks.harness.unary import PUT, RANGE, TXN
from benchmarks.reports.figures import Figure
from kvstore.pb.etcdserverpb_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest

__all__ = ["CREATE_OR_CHANGE", "GET", "KEYS", "PUT", "RANGE", "THOUSAND", "TXN", "Row", "measure"]

KEYS = 1_000
GET = RangeRequest(key=b"range/00000007")
THOUSAND = RangeRequest(key=b"range/", range_end=b"range0")
_KEY = b"k" * 8
CREATE_OR_CHANGE = TxnRequest(
    compare=[Compare(key=_KEY, target=Compare.VERSION, result=Compare.GREATER, version=0)],
    success=[RequestOp(request_put=PutRequest(key=_KEY, value=b"v" * 256))],
    failure=[RequestOp(request_put=PutRequest(key=_KEY, value=b"v" * 256))],
)


class Row(NamedTuple):
    """A repeated call to the gRPC path `method`. With `is_latency`, the result is the median latency instead of the
    rate. `at_least` is as in Figure."""

    name: str
    method: str
    request: Message
    shape: Shape
    is_latency: bool = False
    at_least: float | None = None


async def measure(bench, group, rows, turns):
    """Writes the keys that GET and THOUSAND read, and returns a figure for each row. Raises LoadFailed."""
    for cluster in bench.clusters.values():
        async with client_of(cluster) as client:
            await asyncio.gather(*(client.put(f"range/{n:08}", "v" * 256) for n in range(KEYS)))
    bodies = [write_request(bench.folder, row.request) for row in rows]
    values = [{server: [] for server in bench.clusters} for _ in rows]
    for server in bench.alternate(turns):
        endpoint = f"{scheme_of(bench.clusters[server])}://{bench.leaders[server].endpoint}"
        expected_revision = await _revision(bench.clusters[server])
        for row, request, row_values in zip(rows, bodies, values, strict=True):
            calls, elapsed_s = 0, 0.0
            while not (calls if row.is_latency else bench.is_long_enough(elapsed_s)):
                result = await run_h2load(endpoint + row.method, row.shape, request, log=row.is_latency)
                calls, elapsed_s = calls + row.shape.calls, elapsed_s + row.shape.calls / result.per_s
            row_values[server].append(result.p50_ms if row.is_latency else calls / elapsed_s)
            expected_revision += 0 if row.method == RANGE else calls
        # h2load counts a rejected call as a success, because gRPC errors have the HTTP status 200.
        if missing := expected_revision - await _revision(bench.clusters[server]):
            raise LoadFailed(f"{server} did not apply {missing} of the writes")
    return [
        Figure(group, row.name, "ms" if row.is_latency else "/s", row_values, at_least=row.at_least)
        for row, row_values in zip(rows, values, strict=True)
    ]


async def _revision(cluster):
    async with client_of(cluster) as client:
        return (await client.get(GET.key)).revision
