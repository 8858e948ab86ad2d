"""Serves the reports of route_report.py to the Services page. A member imports this module with its HTTP server.

    POST /console/routes    {"service": "web", "claims": [{"key": BASE64, "range_end": BASE64}], "split": {...}}

`claims` has the ranges under /kvstore/routes/ that the user may read. Without `service`, the response only lists the
claims. With `split`, a tag and a percentage, it says whether the service may get that traffic split.

The keys are read with the RPCs that any client uses, so the caller's permissions apply. Reports are computed in a
thread, because choosing among thousands of instances cannot be divided into steps. Nothing is kept between requests.
"""

import asyncio
import contextlib
import json
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from aiohttp import web

from kvstore.catalog.instance import check_name, prefix
from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.catalog.shares import TrafficSplit, decode_share, share_key
from kvstore.member.console.route_report import StoredService, claims_report
from kvstore.member.http.connection import connection_of
from kvstore.member.http.gateway import Gateway, Refused, metadata_of
from kvstore.member.http.pages import JSON
from kvstore.member.http.prometheus_sd import DECODED_FACTOR, MAX_BYTES, MAX_READERS, PAGE_KEYS, TIMEOUT_S
from kvstore.member.state.encoding.key_ranges import prefix_range
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, RangeResponse
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.pb.readiness_pb2 import Router, RoutersRequest, RoutersResponse
from kvstore.rpc import Status

type _Range = tuple[bytes, bytes | None]

BODY_BYTES_MAX: Final = 256 << 10
"""The size limit of a query, which is parsed in one step. It has room for about 2,000 ranges."""
_ALL_CLAIMS: Final = prefix_range(ROUTES_ROOT.encode())


class _Query(NamedTuple):
    service: str
    claims: list[_Range]
    split: TrafficSplit | None


class RouteQueries:
    """Handles the requests for reports about routes."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._readers = asyncio.Semaphore(MAX_READERS)
        # A second thread would only take more of the GIL from the event loop.
        self._thread = ThreadPoolExecutor(1, "console")

    async def serve(self, request: web.Request) -> web.Response:
        """Returns a report. Raises Refused."""
        query = _parse(await self._gateway.read_body(request))
        try:
            async with asyncio.timeout(TIMEOUT_S), self._readers:
                body = await self._report(request, query)
        except TimeoutError:
            raise Refused(
                Status.UNAVAILABLE, f"the routes could not be read within {TIMEOUT_S:g} s"
            ) from None
        return web.Response(body=body, content_type=JSON, headers={"Cache-Control": "no-store"})

    async def _report(self, request: web.Request, query: _Query) -> bytes:
        with contextlib.ExitStack() as held:
            # The page shows what this member has, but a change must be checked against the latest state.
            reader = _Reader(self._gateway, request, held, serializable=query.split is None)
            kvs = await reader.read([prefix_range(prefix(query.service))] if query.service else [])
            claim_kvs = await reader.read(query.claims)
            routers = await reader.routers(share_key(query.service)) if query.split else []
            return await asyncio.get_running_loop().run_in_executor(
                self._thread, _encoded_report, query, kvs, claim_kvs, routers
            )


class _Reader:
    """Reads keys at one revision, as the client of a request. Their memory is counted until `held` is closed."""

    def __init__(
        self, gateway: Gateway, request: web.Request, held: contextlib.ExitStack, *, serializable: bool
    ) -> None:
        self._gateway, self._request, self._held = gateway, request, held
        self._token = metadata_of(request).get("token")
        self._range = RangeRequest(limit=PAGE_KEYS, serializable=serializable)
        self._size = 0

    async def read(self, ranges: list[_Range]) -> list[KeyValue]:
        kvs: list[KeyValue] = []
        for key, end in ranges:
            while key:
                self._range.key, self._range.range_end = key, end or b"\0"
                page = await self._page()
                kvs += page.kvs
                key = page.kvs[-1].key + b"\0" if page.more else b""
        return kvs

    async def _page(self) -> RangeResponse:
        reply = await self._gateway.call(self._request, "/etcdserverpb.KV/Range", self._range, self._token)
        self._size += len(reply)
        if self._size > MAX_BYTES:
            raise Refused(Status.RESOURCE_EXHAUSTED, f"the instances and routes exceed {MAX_BYTES >> 20} MiB")
        self._held.enter_context(connection_of(self._request).holding(DECODED_FACTOR * len(reply)))
        page = RangeResponse.FromString(reply)
        self._range.revision = self._range.revision or page.header.revision
        await asyncio.sleep(0)  # A small serializable read completes without returning to the event loop.
        return page

    async def routers(self, key: bytes) -> list[Router]:
        """Returns the routers of this member that follow a key."""
        method, request = "/kvstore.v1.Readiness/Routers", RoutersRequest(key=key)
        reply = await self._gateway.call(self._request, method, request, self._token)
        return list(RoutersResponse.FromString(reply).routers)


def _encoded_report(
    query: _Query, kvs: list[KeyValue], claim_kvs: list[KeyValue], routers: list[Router]
) -> bytes:
    has_all_claims = query.claims == [_ALL_CLAIMS]
    if query.service:
        service = StoredService(query.service, kvs, claim_kvs, has_all_claims=has_all_claims)
        report = service.verdict(query.split, routers) if query.split else service.report()
    else:
        report = claims_report(claim_kvs)
    # Unlike json.dumps(), iterencode() releases the GIL while it works.
    return "".join(json.JSONEncoder().iterencode(report | {"has_all_claims": has_all_claims})).encode()


def _parse(body: bytearray) -> _Query:
    """Raises Refused."""
    try:
        if len(body) > BODY_BYTES_MAX:
            raise ValueError(f"it is larger than {BODY_BYTES_MAX} bytes")
        fields = json.loads(body)
        ranges = [(b64decode(one["key"]), b64decode(one["range_end"])) for one in fields["claims"]]
        start, end = _ALL_CLAIMS
        if not all(end and start <= first < last <= end for first, last in ranges):
            raise ValueError(f"a range of claims is not under {ROUTES_ROOT}")
        split = decode_share(json.dumps(fields["split"]).encode()) if "split" in fields else None
        service = fields.get("service", "")
        return _Query(check_name("service", service) if service or split else "", [*ranges], split)
    except ValueError as error:
        raise Refused(Status.INVALID_ARGUMENT, f"invalid query: {error}") from None
    except LookupError, TypeError, RecursionError:
        raise Refused(
            Status.INVALID_ARGUMENT, "invalid query: expected a service and ranges of claims"
        ) from None
