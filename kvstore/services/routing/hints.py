"""Receives hints from the store: announcements and withdrawals that are not in its log yet
(kvstore/member/api/services/hints.py).

With hints, a proxy learns of a change before a quorum has written it to disk. etcd sends no hints, and neither does a
member through which no instance is announced. The proxy then learns of the change from the watch, slightly later.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable

from kvstore.client import Client
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import Unimplemented
from kvstore.client.requests import prefix_end
from kvstore.client.rpc.methods import HINTS
from kvstore.client.rpc.reconnect import reconnecting
from kvstore.client.threads.cancellation import race
from kvstore.pb.readiness_pb2 import DrainReport, Hint, HintsRequest
from kvstore.services.routing.drain_reports import DrainReporter

RETRY_S = 0.5

log = logging.getLogger(__name__)


async def receive_hints(
    client: Client, prefix: bytes, on_hint: Callable[[Hint], None], reporter: DrainReporter | None = None
) -> None:
    """Calls `on_hint` for each hint about a key under `prefix`, until cancelled. Returns if the store does not support
    hints. The reports of `reporter` use the same stream, so that the member forgets them when this router is gone.

    Hints are requested from the member that the client prefers, which the client's watches also use.
    """

    def received(message: bytes) -> None:
        try:
            on_hint(Hint.FromString(message))
        except Exception:  # must not break the other RPCs on this connection
            log.exception("internal error; the watch reports the change")

    caller = client.caller
    request = HintsRequest(key=prefix, range_end=prefix_end(prefix))

    async def receive(endpoint: Endpoint) -> None:
        stream = caller.open_stream(endpoint, HINTS, require_leader=False)
        stream.on_message = received

        def with_report(report: DrainReport) -> HintsRequest:
            return HintsRequest(key=prefix, range_end=request.range_end, report=report)

        async def send(reports: AsyncIterator[DrainReport]) -> None:
            async for report in reports:
                await stream.write(with_report(report))

        try:
            stream.put(request)  # A gRPC proxy merges equal first requests, and ignores the rest.
            if reporter is None:
                await stream.read(None)
            else:
                reports = reporter.reports()
                stream.put(with_report(await anext(reports)))  # Until then, this router counts as external.
                await race(stream.read(None), send(reports))
        finally:
            stream.cancel()

    async def pause(failures: object) -> None:
        await asyncio.sleep(RETRY_S)  # The watch reports the errors.

    with contextlib.suppress(Unimplemented):
        await reconnecting(caller, receive, pause, is_final=lambda error: isinstance(error, Unimplemented))
