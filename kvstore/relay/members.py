"""Cluster.MemberList for the gRPC proxy's clients. It lists proxies instead of members, so that a client that connects
to the listed addresses keeps using the proxies.

With --resolver-prefix, the list contains all proxies that use the same prefix. Each registers itself under the prefix,
in the format of etcd's Go package naming/endpoints.
"""

import asyncio
import json
import socket
from typing import Final

from kvstore import log
from kvstore.client import Client
from kvstore.client.rpc.methods import MEMBER_LIST
from kvstore.pb.etcdserverpb_pb2 import Member, MemberListResponse
from kvstore.relay.upstream import as_client_error
from kvstore.rpc import Methods, UnaryCall, UnaryMethod

RETRY_S: Final = 1.0


class RelayList:
    """Serves the member list, and maintains the list of registered proxies."""

    def __init__(self, client: Client, advertised: str, prefix: str, ttl_s: int) -> None:
        """`advertised` is this proxy's address. If `advertised` is empty, the cluster's own member list is forwarded.
        If `prefix` is empty, only this proxy is listed."""
        self._client = client
        self._advertised = advertised
        self._prefix = prefix
        self._ttl_s = ttl_s
        self._relays: list[Member] = []

    def methods(self) -> Methods:
        return {MEMBER_LIST.path: UnaryMethod(self.list)} if self._advertised else {}

    def list(self, call: UnaryCall, data: bytes) -> None:
        this_proxy = Member(name=socket.gethostname(), clientURLs=[self._advertised])
        call.reply(MemberListResponse(members=self._relays or [this_proxy]).SerializeToString())

    async def run(self) -> None:
        """Keeps this proxy registered, and watches the registrations of the others."""
        if self._prefix:
            await asyncio.gather(self._register(), self._watch_registrations())

    async def _register(self) -> None:
        key = f"{self._prefix}/{self._advertised}"
        value = json.dumps(
            {"Op": 0, "Addr": self._advertised, "Metadata": json.dumps({"name": socket.gethostname()})}
        )
        while True:
            try:
                async with self._client.lease(self._ttl_s) as session:
                    await self._client.put(key, value, lease=session.id)
                    await session.lost.wait()
            except Exception as error:
                log.warn("cannot register this proxy", key=key, error=as_client_error(error).message)
            await asyncio.sleep(RETRY_S)

    async def _watch_registrations(self) -> None:
        while True:
            try:
                async with self._client.view(self._prefix + "/") as view:
                    self._relays = list(map(_member, view.values()))
                    async for _ in view.changes():
                        self._relays = list(map(_member, view.values()))
            except Exception as problem:
                error = as_client_error(problem).message
                log.warn("cannot watch the other proxies", prefix=self._prefix, error=error)
                await asyncio.sleep(RETRY_S)


def _member(value: bytes) -> Member:
    """Parses a registration. Returns an empty Member if the value has another format."""
    try:
        entry = json.loads(value)
        name = json.loads(entry.get("Metadata") or "{}").get("name", "")
        return Member(name=name, clientURLs=[entry["Addr"]])
    except ValueError, KeyError, AttributeError, TypeError:
        return Member()
