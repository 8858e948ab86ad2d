"""What a member does when another cluster has taken over (`kvctl migrate --cutover`): it leads its clients there.

The file `successor` in its data directory has the address, for example 10.0.0.1:12379, or several with commas between.
Clients with TLS are led to those with https, and others to those with http. So only who may write on this machine
decides where its clients are led, and not everybody who may call the member.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from kvstore import log
from kvstore.member.api.context import Context
from kvstore.member.api.maintenance import MaintenanceService
from kvstore.member.http.server import HttpServer
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import Methods, Status, UnaryCall
from kvstore.transport.wire.server import Server

if TYPE_CHECKING:
    from kvstore.client.tcp_gateway import Gateway

GRACE_S = 0.02  # for replies that are on their way


class Cutover:
    def __init__(self, data_dir: str, context: Context) -> None:
        self._path = os.path.join(os.path.abspath(data_dir), "successor")
        self._context = context
        self._ending: asyncio.Future[list[None]] | None = None

    def methods(self) -> Methods:
        return {"/kvstore.Cluster/Cutover": self._context.unary(pb.AlarmRequest, self._asked)}

    def _asked(self, call: UnaryCall, request: pb.AlarmRequest) -> None:
        """GET: whether this member knows a successor. Otherwise it raises the alarm CUTOVER, as Maintenance/Alarm does.
        But a repeated request may be forwarded to etcd, which would end at an alarm that it does not know."""
        if request.action != pb.AlarmRequest.GET:
            MaintenanceService(self._context).alarm(call, request)
        elif not os.path.exists(self._path):
            self._context.reply(call, pb.AlarmResponse())
        else:
            asyncio.get_running_loop().create_task(self._try(call))

    async def _try(self, call: UnaryCall) -> None:
        try:
            if (connected := await self._gateway().connect()) is None:
                raise OSError("does not accept connections")
            connected[1].close()
            self._context.reply(call, pb.AlarmResponse(alarms=[pb.AlarmMember(alarm="CUTOVER")]))
        except (OSError, ValueError) as problem:
            call.fail(Status.FAILED_PRECONDITION, f"kvstore: the address in {self._path}: {problem}")

    def begin(self, servers: Sequence[Server], http: HttpServer) -> None:
        """To be called when the member serves."""

        def look() -> None:
            if self._context.machine.is_cut_over and self._ending is None:
                log.warn("another cluster has taken over: all clients are led there", successor=self._path)
                self._ending = asyncio.gather(
                    *(
                        server.switch_protocol(partial(self._forwarding, server.is_secure), GRACE_S)
                        for server in servers
                    ),
                    http.close(),
                )

        self._context.driver.on_turn.append(look)

    def _forwarding(self, is_secure: bool) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), partial(self._forward, is_secure))

    async def _forward(
        self, is_secure: bool, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """The file is read for each client, so that it can be corrected at any time."""
        try:
            await self._gateway(is_secure).serve(reader, writer)
        except (OSError, ValueError) as problem:
            log.error("cannot forward a client", error=str(problem))
            writer.close()

    def _gateway(self, is_secure: bool | None = None) -> Gateway:
        """Raises OSError, ValueError. Members that forward nobody are spared the imports."""
        from kvstore.client.endpoints import parse_endpoints
        from kvstore.client.tcp_gateway import Gateway

        with open(self._path) as file:
            found = parse_endpoints(file.read())
        fitting = [each for each in found if None in (is_secure, each.secure) or each.secure == is_secure]
        targets = [endpoint.target.rpartition(":") for endpoint in fitting or found]
        return Gateway([(host.strip("[]"), int(port)) for host, _, port in targets], retry_delay_s=0.0)
