"""The built-in proxy's connections to instances: a keep-alive pool and response counters for each instance.

When an instance is removed from its service, its requests in progress finish, and then its pool is closed. An instance
that returns at another address gets a new pool. Websockets to an instance that drains or has left stay open for
Timeouts.drain_s, and are then closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.services.routing.builtin.balance import Candidate
from kvstore.services.routing.builtin.pool import InstanceConnection, Pool
from kvstore.services.routing.builtin.retry import Fault
from kvstore.services.routing.builtin.tunnel import Tunnel
from kvstore.shared.instance import Instance
from kvstore.shared.system import address_guard


@dataclass(frozen=True, slots=True)
class Timeouts:
    connect_s: float = 1.0  # until another instance is tried, if there is one
    read_s: float = 60.0  # until a response begins, and between two chunks of a body in either direction
    drain_s: float = 60.0  # how long websockets stay open once their instance drains or has left


class Upstream(Candidate):
    """An instance with its connection pool. in_flight_count includes open websockets.

    Once retired, it gets no new requests. Its pool is closed as soon as in_flight_count is 0.
    """

    def __init__(self, instance: Instance, timeouts: Timeouts) -> None:
        super().__init__(instance)
        self.answers = [0] * 10  # the number of responses, by the first digit of the status
        self.faults = dict.fromkeys(Fault, 0)
        self.websockets: set[Tunnel] = set()  # add to this set with add_websocket()
        self._timeouts = timeouts
        self._is_retired = False
        self._drain_timer: asyncio.TimerHandle | None = None
        self.pool = Pool(instance.address, timeouts.connect_s)

    def is_listed_as_ready(self) -> bool:
        return not self._is_retired and self.instance.is_ready

    async def connect(self, may_wait: Callable[[float], bool] | None = None) -> InstanceConnection:
        """Opens a new connection. Raises OSError, which includes an address that another container may have taken."""
        if not address_guard.is_stale(self.instance):
            connection = await self.pool.connect(may_wait)
            if not address_guard.is_stale(self.instance):  # The address may have changed hands meanwhile.
                return connection
            connection.abort()
        raise ConnectionRefusedError("the address may no longer belong to the container")

    async def accepts_connections(self) -> bool:
        try:
            connection = await self.connect()
        except OSError:
            return False
        connection.abort()
        return True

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
