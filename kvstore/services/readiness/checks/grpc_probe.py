"""Checks an instance through the gRPC health service (grpc.health.v1), on a new connection each time, without TLS."""

from typing import Any

import grpc
import grpc.aio

from kvstore.catalog.instance import split_address
from kvstore.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvstore.services.readiness.checks.network_probe import NetworkProbe
from kvstore.services.readiness.checks.probe import Answer, NotReady

CHECK = "/grpc.health.v1.Health/Check"
# Without a local pool, channels to the same address share a connection and its reconnect backoff.
_OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]


class GrpcProbe(NetworkProbe):
    """Checks `service` at `address` (HOST:PORT), or the whole server if `service` is empty. Raises InvalidInstance."""

    def __init__(self, address: str, service: str, timeout_s: float) -> None:
        super().__init__(*split_address(address), timeout_s)
        self._service = service

    async def _ask(self) -> Answer:
        async with grpc.aio.insecure_channel(self._address, options=_OPTIONS) as channel:
            check: Any = channel.unary_unary(
                CHECK,
                request_serializer=HealthCheckRequest.SerializeToString,
                response_deserializer=HealthCheckResponse.FromString,
            )
            try:
                response = await check(HealthCheckRequest(service=self._service), timeout=self._timeout_s)
            except grpc.aio.AioRpcError as failure:
                if failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    raise TimeoutError from None
                raise NotReady(await self._reason(failure)) from None
        if response.status == HealthCheckResponse.SERVING:
            return Answer(True)
        return Answer(False, f"gRPC health is {HealthCheckResponse.ServingStatus.Name(response.status)}")

    def _timeout_reason(self) -> str:
        return f"no response within {self._timeout_s:g} s"  # gRPC does not report whether it was connected

    async def _reason(self, failure: grpc.aio.AioRpcError) -> str:
        code, details = failure.code(), failure.details() or ""
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return "the server has no health service (grpc.health.v1): add it, or check tcp"
        if code is grpc.StatusCode.NOT_FOUND:
            return f"the health service does not know {self._service!r}"
        if code is grpc.StatusCode.UNAVAILABLE:
            # gRPC's message is of little help. A plain connection gives a better reason if nothing listens.
            _, writer = await self._connect()
            writer.transport.abort()
            return f"{self._address} accepts connections, but does not speak gRPC without TLS: check tcp, or /PATH"
        return f"gRPC status {code.name}: {details}"
