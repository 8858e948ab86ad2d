"""The gRPC server for xDS clients, with or without TLS."""

import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from kvstore.catalog.instance import join_address
from kvstore.services.routing.xds.catalogue import Catalogue
from kvstore.services.routing.xds.session import NackLog, Session
from kvstore.services.routing.xds.subscriptions import DeltaSubscription, SotwSubscription, Subscription
from kvstore.transport.tls.reloaded import ReloadableValue

SERVICE = "envoy.service.discovery.v3.AggregatedDiscoveryService"
MAX_STREAMS = 10_000
STOP_GRACE_S = 0.2  # kept short because xDS streams never finish on their own
OPTIONS = (
    ("grpc.so_reuseport", 0),  # by default two processes could share the port
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    # By default gRPC closes idle connections that ping more often than every 5 minutes. With our bootstrap file, Envoy
    # pings every 10 s.
    ("grpc.http2.min_ping_interval_without_data_ms", 200),
    ("grpc.keepalive_permit_without_calls", 1),
)


@dataclass(frozen=True, slots=True)
class Tls:
    cert_file: str
    key_file: str
    client_ca_file: str = ""  # clients need a certificate signed by this CA; "" requires no certificate


class XdsServer:
    """Serves both variants of the aggregated discovery service (ADS) from a catalogue."""

    def __init__(self, catalogue: Catalogue, host: str, port: int, tls: Tls | None = None) -> None:
        self._catalogue = catalogue
        self._nacks = NackLog()
        self._host = host
        self._port = port
        self._tls = tls
        self._server: grpc.aio.Server | None = None

    @property
    def address(self) -> str:
        return join_address(self._host, self._port)

    async def start(self) -> None:
        """Starts serving, on any free port if the port is 0. Raises OSError if the port cannot be opened or a TLS file
        cannot be read."""
        credentials = _credentials(self._tls) if self._tls is not None else None
        self._port = _free_port(self._host, self._port)
        server = grpc.aio.server(options=OPTIONS, maximum_concurrent_rpcs=MAX_STREAMS)
        handlers = {
            variant.METHOD: self._handler(variant) for variant in (SotwSubscription, DeltaSubscription)
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        try:
            if credentials is None:
                server.add_insecure_port(self.address)
            else:
                server.add_secure_port(self.address, credentials)
        except RuntimeError:
            raise OSError("the port has just been taken, or the certificate cannot be used") from None
        await server.start()
        self._server = server

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(STOP_GRACE_S)

    def _handler(self, variant: type[Subscription]) -> Any:
        async def serve(requests: AsyncIterator[bytes], context: Any) -> None:
            await Session(self._catalogue, self._nacks, variant, context).run(requests)

        return grpc.stream_stream_rpc_method_handler(serve)


def _free_port(host: str, port: int) -> int:
    """Returns `port`, or a free port if `port` is 0. Raises OSError if the port is in use, an error that gRPC would
    only print."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, port))
        return int(probe.getsockname()[1])


def _credentials(tls: Tls) -> grpc.ServerCredentials:
    """Returns credentials that read the files again when they have changed, so that a renewed certificate needs no
    restart."""
    names = (tls.key_file, tls.cert_file, tls.client_ca_file)
    files: ReloadableValue[Any] = ReloadableValue(
        [name for name in names if name],
        lambda: [Path(name).read_bytes() if name else None for name in names],
        OSError,  # the files are being replaced; keep the previous content
        lambda changed, problem: None,
    )

    def configuration() -> Any:
        key, certificate, ca = files.last
        return grpc.ssl_server_certificate_configuration([(key, certificate)], root_certificates=ca)

    def reload_if_changed() -> Any:
        before = files.last
        return None if files.current() is before else configuration()

    return grpc.dynamic_ssl_server_credentials(
        configuration(), reload_if_changed, require_client_authentication=bool(tls.client_ca_file)
    )
