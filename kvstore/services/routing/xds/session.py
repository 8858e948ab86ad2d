"""Reads and writes one client's stream.

One task reads requests. Another task writes the replies that are due, and is woken by requests and by changes of the
instances. The writer builds the next reply only after the client has accepted the previous reply, so no queue can grow.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from kvstore.services.routing.xds.catalogue import Catalogue
from kvstore.services.routing.xds.kinds import MAX_NAMES, Kind, Nack, TooManyNames
from kvstore.services.routing.xds.stream import Stream
from kvstore.services.routing.xds.subscriptions import Subscription

MAX_UNKNOWN_TYPES = 10  # unknown resource types that are logged per stream
MAX_LOGGED_NAMES = 5  # in one log line
NACK_LOG_INTERVAL_S = 10.0  # between log lines about the same rejection
MAX_REMEMBERED_NACKS = 256

log = logging.getLogger(__name__)


class Malformed(Exception):
    """The bytes are not a valid request. The text says why."""


class NackLog:
    """Logs the rejections (NACKs) of all clients. The same rejection is logged at most once per NACK_LOG_INTERVAL_S."""

    def __init__(self) -> None:
        self._logged_at: dict[tuple[object, ...], float] = {}  # by kind, names and error

    def add(self, client: str, nack: Nack, now: float) -> None:
        key = (nack.kind, nack.names, nack.error)
        if now - self._logged_at.get(key, -NACK_LOG_INTERVAL_S) < NACK_LOG_INTERVAL_S:
            return
        if len(self._logged_at) >= MAX_REMEMBERED_NACKS:
            self._logged_at.clear()
        self._logged_at[key] = now
        names = ", ".join(nack.names[:MAX_LOGGED_NAMES]) or "an earlier version"
        more = len(nack.names) - MAX_LOGGED_NAMES
        log.warning(
            "%s rejected %s %s%s: %s; it keeps its last version, and gets the next one in %g s at the earliest",
            *(
                client,
                nack.kind.label,
                names,
                f" and {more} more" if more > 0 else "",
                nack.error,
                nack.pause_s,
            ),
        )


class Session:
    """Serves one client's xDS stream. `context` is the gRPC call's context, and `nacks` is shared by all sessions."""

    def __init__(
        self, catalogue: Catalogue, nacks: NackLog, variant: type[Subscription], context: Any
    ) -> None:
        self._catalogue = catalogue
        self._nacks = nacks
        self._variant = variant
        self._context = context
        self._stream = Stream(variant, catalogue.journals)
        self._client = str(context.peer())
        self._zone = ""
        self._is_identified = False  # whether the first request, which identifies the client, has arrived
        self._unknown_types: set[str] = set()  # type URLs that a warning was logged for

    async def run(self, requests: AsyncIterator[bytes]) -> None:
        """Serves the stream until the client closes it. An invalid request aborts the stream with an error status."""
        wake = asyncio.Event()
        self._catalogue.listeners.add(wake.set)
        read_task = asyncio.ensure_future(self._read(requests, wake))
        try:
            await self._write(read_task, wake)
            await read_task
        except Malformed as error:
            log.warning("%s: %s", self._client, error)
            await self._context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except TooManyNames:
            text = f"more than {MAX_NAMES} names of one kind"
            log.warning("%s subscribes to %s", self._client, text)
            await self._context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, text)
        finally:
            self._catalogue.listeners.discard(wake.set)
            read_task.cancel()
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await read_task
            if self._is_identified:
                log.info("%s has disconnected", self._client)

    async def _read(self, requests: AsyncIterator[bytes], wake: asyncio.Event) -> None:
        try:
            async for data in requests:
                self._receive(data)
                wake.set()
        finally:
            wake.set()

    def _receive(self, data: bytes) -> None:
        request = self._variant.REQUEST()
        try:
            request.ParseFromString(data)
        except DecodeError as error:
            raise Malformed(f"the request cannot be read: {error}") from None
        kind, node = request.type_url, request.node
        if not kind:
            raise Malformed("the request has no type_url")
        if not self._is_identified:
            self._is_identified = True
            self._zone = node.locality.zone
            self._client = node.id or self._client
            log.info("%s (%s) is connected, %s", self._client, _user_agent(node), self._variant.LABEL)
        if kind not in set(Kind):
            if kind not in self._unknown_types and len(self._unknown_types) < MAX_UNKNOWN_TYPES:
                self._unknown_types.add(kind)
                log.warning("%s asks for %s, which this control plane does not have", self._client, kind)
            return
        nack = self._stream.receive(request, self._now())
        if nack is not None:
            self._nacks.add(self._client, nack, self._now())

    async def _write(self, reading: asyncio.Task[None], wake: asyncio.Event) -> None:
        while not reading.done():
            wake.clear()
            for reply in self._stream.next_replies(self._catalogue.snapshot(self._zone), self._now()):
                await self._context.write(reply.SerializeToString())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self._stream.deadline):
                    await wake.wait()

    def _now(self) -> float:
        return asyncio.get_running_loop().time()


def _user_agent(node: Any) -> str:
    """Returns the client's user agent, with its version if the client sent one."""
    if node.HasField("user_agent_build_version"):
        version = node.user_agent_build_version.version
        return f"{node.user_agent_name} {version.major_number}.{version.minor_number}.{version.patch}"
    return f"{node.user_agent_name} {node.user_agent_version}".strip()
