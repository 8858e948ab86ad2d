"""Announces this process as an instance of a service."""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from typing import Any

from kvstore.client import Client
from kvstore.discovery.background import Background, Endpoints
from kvstore.services.readiness.registration import Registration
from kvstore.shared.instance import Instance, State, at_host, check, check_routes, default_id

log = logging.getLogger(__name__)


class announce(Background):
    """Announces this process as an instance of a service for the duration of a block, so that routers send requests to
    it. Use `async with announce("web", port=9000)`, or a plain `with` if there is no event loop.

    - `endpoints` is the store's endpoints, or an existing client. Pass a client to use TLS or authentication.
    - `address` is the HOST:PORT at which routers reach this process.
    - `port` can be given instead of `address`. The host is then this host's address on the store's network.
    - `id` is the name of the instance, and defaults to its address.
    - `routes` lists the hosts and paths that proxies send to the service, such as `"shop.example/api"`.
    - `ttl_s` is how long the instance stays announced if its host loses the connection. If only the process crashes,
      the instance is deregistered after half a second.

    Several processes of one server, such as the workers of gunicorn or uvicorn, form one instance. One of them
    announces it, and another takes over when that process exits.

    Entering the block waits for the announcement, but no longer than `wait_s`. If the store does not respond in time,
    the instance is announced later. Raises `InvalidInstance` if an argument is invalid.
    """

    def __init__(
        self,
        service: str,
        *,
        port: int = 0,
        address: str = "",
        endpoints: Endpoints = "127.0.0.1:2379",
        id: str = "",
        weight: int = 100,
        zone: str = "",
        tags: Sequence[str] = (),
        routes: str | Sequence[str] = (),
        ttl_s: float = 10.0,
        wait_s: float = 5.0,
    ) -> None:
        if not port and not address:
            raise TypeError("give a port, or an address with a port")
        super().__init__(endpoints, wait_s)
        where = address or f":{port}"
        self._wanted = Instance(
            service=service,
            id=id or default_id(where),
            address=where,
            weight=weight,
            zone=zone,
            tags=tuple(tags),
            routes=check_routes([routes] if isinstance(routes, str) else routes),
            since_ms=time.time_ns() // 1_000_000,
            host=socket.gethostname(),
        )
        self.instance = check(at_host(self._wanted))
        self._ttl_s = ttl_s

    def _work(self, client: Client) -> Coroutine[Any, Any, None]:
        self._registration = Registration(
            client, round(self._ttl_s * 1000), on_lease=self._on_lease, on_shared=self._begun.set
        )
        self._registration.want(self._wanted)
        return self._registration.run()

    def _too_late(self) -> None:
        log.warning("%s is not announced yet; retrying in the background", self.instance.id)

    def _leave(self) -> None:
        self._registration.withdraw_now()

    def drain(self) -> None:
        """Tells routers to send no new requests to this instance. Requests in progress can finish. This method is not a
        coroutine, even with asyncio."""
        drained = replace(self._wanted, state=State.DRAINING, since_ms=time.time_ns() // 1_000_000)
        self._task.get_loop().call_soon_threadsafe(self._registration.want, drained)

    def _on_lease(self, lease_id: int, instance: Instance | None) -> None:
        if instance is not None:
            self.instance = instance
            self._begun.set()
