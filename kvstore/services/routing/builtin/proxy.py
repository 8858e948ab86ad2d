"""The built-in reverse proxy for HTTP/1.1 and WebSockets.

    listener.py ─► BuiltinProxy: selects the service ─► ServiceProxy (service.py): selects an instance

A request that matches no route gets 404. HTTP/2, TLS to instances, trailers and upgrades other than WebSockets are not
supported.
"""

from __future__ import annotations

import time
from collections.abc import Sequence, Set

from aiohttp import web

from kvstore.services.routing.builtin.access_log import CLIENT_CLOSED, AccessLog
from kvstore.services.routing.builtin.exchange import Exchange, error_response
from kvstore.services.routing.builtin.headers import request_authority, request_target
from kvstore.services.routing.builtin.service import Options, ServiceProxy
from kvstore.services.routing.builtin.upstreams import Upstream
from kvstore.services.routing.directory import Directory
from kvstore.shared.instance import Instance
from kvstore.shared.routes import RouteTable


class BuiltinProxy:
    """Passes each request to its service. Updates may come at any time, and take effect before they return."""

    def __init__(self, only_service: str, options: Options, access_log: AccessLog | None = None) -> None:
        """If `only_service` is given, it receives every request, and update() supplies its instances. Otherwise
        requests are matched against the routes, which update_directory() supplies."""
        self.only_service = only_service
        self.services: dict[
            str, ServiceProxy
        ] = {}  # those with a route, an instance or a request in progress
        self.routes: RouteTable | None = None  # None until the routes are known
        self.unrouted_count = 0  # requests that matched no route
        # aiohttp's protocol objects for the clients that are waiting for a response.
        self.busy_connections: set[object] = set()
        self.is_stopping = False  # set by the listener; connections then close after each response
        self._options = options
        self._access_log = access_log
        self._owners: set[str] = set()  # services that have a route
        self._leaving: set[str] = set()  # services that are kept only for their requests in progress
        if only_service:
            self._service(only_service)

    def update(self, instances: Sequence[Instance]) -> None:
        self.services[self.only_service].update(instances)

    def update_directory(self, directory: Directory, changed: Set[str]) -> None:
        for name in changed:
            self._service(name).update(directory.services.get(name, ()))
        unused = self._leaving | changed
        if directory.routes is not self.routes:
            unused |= self._owners
            self.routes, self._owners = directory.routes, set(directory.routes.owners.values())
        self._leaving = set()
        for name in unused - self._owners:
            if name in self.services and name not in directory.services:
                if self.services[name].is_closed:
                    del self.services[name]
                else:
                    self._leaving.add(name)

    @property
    def is_ready(self) -> bool:
        """Whether a load balancer should send traffic to this proxy."""
        if self.only_service:
            return not self.is_stopping and not self.services[self.only_service].balancer.is_empty(
                time.monotonic()
            )
        return not self.is_stopping and self.routes is not None

    @property
    def upstreams(self) -> list[Upstream]:
        return [upstream for service in self.services.values() for upstream in service.upstreams]

    async def close(self) -> None:
        """Closes all connections to instances immediately. Requests in progress fail."""
        for service in list(self.services.values()):
            await service.close()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.busy_connections.add(request.protocol)
        options, started, status = self._options, time.monotonic(), CLIENT_CLOSED
        exchange = Exchange(request, options.timeouts.read_s, options.trusted, lambda: self.is_stopping)
        service = self.only_service or self._match(request)
        try:
            response = await self._respond(exchange, service)
            status = response.status
            if not response.prepared and exchange.must_close:
                response.force_close()
            return response
        finally:
            self.busy_connections.discard(request.protocol)
            if self._access_log is not None:
                self._access_log.write(
                    request, status, time.monotonic() - started, service, exchange.instance_id
                )

    def _match(self, request: web.BaseRequest) -> str:
        """Returns the service that owns the request's route, or "" if there is none."""
        path = request_target(request).partition("?")[0]
        return (self.routes and self.routes.match(request_authority(request), path)) or ""

    async def _respond(self, exchange: Exchange, service: str) -> web.StreamResponse:
        if exchange.request.method == "CONNECT":
            return error_response(501, "CONNECT is not supported")
        if service:
            return await self._service(service).respond(exchange)
        if self.routes is None:  # 404 would tell clients and caches that the site does not exist
            return error_response(503, "the routes have not been loaded from the store yet")
        self.unrouted_count += 1
        return error_response(404, "no route matches this host and path")

    def _service(self, name: str) -> ServiceProxy:
        if name not in self.services:
            self.services[name] = ServiceProxy(name, self._options)
        return self.services[name]
