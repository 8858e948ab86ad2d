"""The built-in proxy's connections to instances: a keep-alive pool and response counters for each instance.

When an instance is removed from its service, its requests in progress finish, and then its pool is closed. An instance
that returns at another address gets a new pool. Websockets to an instance that drains or has left stay open for
Timeouts.drain_s, and are then closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.services.routing.builtin.balance import Candidate
from kvstore.services.routing.builtin.pool import InstanceConnection, Pool
from kvstore.services.routing.builtin.retry import Fault
from kvstore.services.routing.builtin.tunnel import Tunnel
from kvstore.shared.instance import Instance, split_address
from kvstore.shared.system import address_guard
from kvstore.shared.system.own_ports import OwnPorts

LOOP_DETECTED: Final = 508
FORWARDING_S: Final = 0.5  # how long a rootless engine's port forwarder may take to pass on a refusal
_IS_PROXY: Final = "the proxy itself listens on this address"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Timeouts:
    connect_s: float = 1.0  # until another instance is tried, if there is one
    read_s: float = 60.0  # until a response begins, and between two chunks of a body in either direction
    drain_s: float = 60.0  # how long websockets stay open once their instance drains or has left


class Upstream(Candidate):
    """An instance with its connection pool. in_flight_count includes open websockets.

    Once retired, it gets no new requests. Its pool is closed as soon as in_flight_count is 0.
    """

    def __init__(self, instance: Instance, timeouts: Timeouts, own_ports: OwnPorts) -> None:
        super().__init__(instance)
        self.answers = [0] * 10  # the number of responses, by the first digit of the status
        self.faults = dict.fromkeys(Fault, 0)
        self.websockets: set[Tunnel] = set()  # add to this set with add_websocket()
        self._timeouts = timeouts
        self.is_looping = False  # whether the latest response had the status LOOP_DETECTED
        self._own_ports = own_ports
        self._is_proxy: bool | None = (
            None  # whether the address is the proxy's own; None until that is needed
        )
        self._is_retired = False
        self._drain_timer: asyncio.TimerHandle | None = None
        self.pool = Pool(instance.address, timeouts.connect_s)

    def is_listed_as_ready(self) -> bool:
        return not self._is_retired and self.instance.is_ready

    def loop_problem(self) -> str:
        """Returns how the instance leads back to the proxy and what to do, or ""."""
        if self._is_proxy is None:
            self._check_address(*split_address(self.instance.address))
        if self._is_proxy:
            remedy = "set the label kvstore.port to" if self.instance.name else "announce"
            return f"{_IS_PROXY} ({self.instance.address}); {remedy} the application's port"
        if self.is_looping:
            return "its latest request ended in a loop (508); check that it does not forward requests to the proxy"
        return ""

    def _check_address(self, host: str, port: int) -> None:
        was_proxy, self._is_proxy = self._is_proxy, self._own_ports.include(host, port)
        if self._is_proxy and not was_proxy:
            log.warning(
                "%s/%s gets no requests: %s", self.instance.service, self.instance.id, self.loop_problem()
            )

    async def connect(self, may_wait: Callable[[float], bool] | None = None) -> InstanceConnection:
        """Opens a new connection. Raises OSError, which includes the proxy's own address, and an address that another
        container may have taken."""
        if not address_guard.is_stale(self.instance):
            connection = await self.pool.connect(may_wait)
            if peer := connection.transport.get_extra_info("peername"):  # A host name is resolved by now.
                self._check_address(peer[0], peer[1])
            if self._is_proxy:
                connection.abort()
                raise ConnectionRefusedError(_IS_PROXY)
            if not address_guard.is_stale(self.instance):  # The address may have changed hands meanwhile.
                return connection
            connection.abort()
        raise ConnectionRefusedError("the address may no longer belong to the container")

    async def accepts_connections(self) -> bool:
        """Returns whether the application still listens. A container without a known interface may be behind a port
        forwarder, which accepts every connection and closes it if the application refuses."""
        try:
            connection = await self.connect()
        except OSError:
            return False
        guard = self.instance.guard
        is_listening = True
        try:
            if guard is not None and not guard.interface:
                await asyncio.sleep(FORWARDING_S)
                is_listening = not connection.is_ended and self.is_listed_as_ready()
        finally:
            connection.abort()
        return is_listening

    def end_request(self) -> None:
        self.in_flight_count -= 1
        if self._is_retired:
            self._close_if_idle()

    def add_websocket(self, websocket: Tunnel) -> None:
        self.websockets.add(websocket)
        if not self.is_listed_as_ready():
            self._start_drain_timer()

    def updated(self) -> None:
        """Called after each update of the instance set that still contains this instance."""
        if not self.instance.is_ready:
            self._start_drain_timer()
        elif self._drain_timer is not None:
            self._drain_timer.cancel()
            self._drain_timer = None

    def retire(self) -> None:
        """Called when the instance has left the set."""
        self._is_retired = True
        self.pool.is_listed = False
        self._start_drain_timer()
        self._close_if_idle()

    def close_websockets(self) -> None:
        self._drain_timer = None
        for websocket in self.websockets:
            websocket.request_close()

    def _start_drain_timer(self) -> None:
        if self._drain_timer is None and self.websockets:
            loop = asyncio.get_running_loop()
            self._drain_timer = loop.call_later(self._timeouts.drain_s, self.close_websockets)

    def _close_if_idle(self) -> None:
        if self.in_flight_count == 0:
            if self._drain_timer is not None:
                self._drain_timer.cancel()
            self.pool.close()
