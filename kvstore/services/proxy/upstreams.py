"""The built-in proxy's connections to instances: a keep-alive pool and response counters for each instance.

When an instance is removed from its service, its requests in progress finish, and then its pool is closed. An instance
that returns at another address gets a new pool. Websockets to an instance that drains or has left stay open for
Timeouts.drain_s, and are then closed.

A container without a known interface may be behind a port forwarder, which accepts every connection and closes it if
the application refuses. Once a request has been sent, that looks like a crash. A broken request therefore starts a
probe, which sends nothing. Only if the probe's connection is closed too does the forwarder count as *vacant*, and only
then do requests wait for a refusal before they are sent.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.catalog import address_guard
from kvstore.catalog.instance import Instance, split_address
from kvstore.services.proxy.balance import Candidate
from kvstore.services.proxy.own_ports import OwnPorts
from kvstore.services.proxy.pool import InstanceConnection, Pool
from kvstore.services.proxy.retry import Fault
from kvstore.services.proxy.tunnel import Tunnel

LOOP_DETECTED: Final = 508
FORWARDING_S: Final = 0.5  # how long a rootless engine's port forwarder may take to pass on a refusal
EXIT_S: Final = 0.05
"""The seconds within which an exiting process has closed all its sockets. The first one that it closes wakes the proxy,
which may then run before the process closes its port."""
VACANT_S: Final = 30.0
"""The seconds for which a probe's finding holds, unless the application returns. This outlasts a restart."""
UNREACHABLE_LOG_S: Final = 30.0
"""The seconds between two log lines about an instance that is slow to accept."""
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
        self.event_stream_count = 0  # in response to GET; their clients reconnect when they end
        self._timeouts = timeouts
        self.is_looping = False  # whether the latest response had the status LOOP_DETECTED
        self._unreachable: Instance | None = None  # the record under which the latest connection has failed
        self._recheck: asyncio.Task[bool] | None = None
        self._logged_slow_at = -math.inf
        self._own_ports = own_ports
        # Whether the address is the proxy's own; None until that is needed.
        self._is_proxy: bool | None = None
        self._is_retired = False
        self._access = instance.access
        self._drain_timer: asyncio.TimerHandle | None = None
        self._probe: asyncio.Task[bool] | None = None
        self._vacant_until = 0.0
        self._vacant_instance: Instance | None = None  # the record for which the probe's finding holds
        self.pool = Pool(instance.address, timeouts.connect_s)

    def is_listed_as_ready(self) -> bool:
        return not self._is_retired and self.instance.is_ready

    @property
    def place(self) -> str:
        """The instance's address and host, for messages."""
        instance = self.instance
        return f"{instance.address} on {instance.host}" if instance.host else instance.address

    def set_unreachable(self) -> None:
        """Records that a connection has failed. That holds until one succeeds, or the instance restarts."""
        self._unreachable = self.instance

    def report_slow_connection(self, waited_s: float) -> None:
        self.set_unreachable()
        if (now := time.monotonic()) >= self._logged_slow_at + UNREACHABLE_LOG_S:
            self._logged_slow_at, instance = now, self.instance
            log.warning(
                "%s/%s: cannot connect to %s within %.2g s; check the firewall, and whether the instance is overloaded",
                *(instance.service, instance.id, self.place, waited_s),
            )

    def is_unreachable(self) -> bool:
        failed = self._unreachable
        return failed is not None and failed.since_ms == self.instance.since_ms and self.is_listed_as_ready()

    def recheck(self) -> None:
        """Connects in the background, so that is_unreachable() notices a repair even if no request does."""
        if self._recheck is None or self._recheck.done():
            self._recheck = asyncio.create_task(self.is_listening())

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
                self._unreachable = None
                return connection
            connection.abort()
        raise ConnectionRefusedError("the address may no longer belong to the container")

    def is_vacant(self) -> bool:
        """Returns whether the address was last seen to be a port forwarder with nothing behind it."""
        vacant = self._vacant_instance
        return (
            vacant is not None
            and vacant.since_ms == self.instance.since_ms
            and time.monotonic() < self._vacant_until
        )

    def end_vacancy(self) -> None:
        self._vacant_instance = None

    def probe_forwarder(self) -> None:
        """Finds out in the background whether a vacant forwarder explains a broken request."""
        if self.may_be_forwarded() and (self._probe is None or self._probe.done()):
            self._probe = asyncio.create_task(self.accepts_connections())

    def may_be_forwarded(self) -> bool:
        guard = self.instance.guard
        return guard is not None and not guard.interface and bool(self.instance.name or not guard.host_only)

    async def accepts_connections(self, may_be_forwarded: bool = False) -> bool:
        """Returns whether the application still listens, and records a vacant forwarder. With `may_be_forwarded`, any
        address is tested like a published port, because only a container's record shows that it is one."""
        instance = self.instance
        try:
            connection = await self.connect()
        except OSError:
            return False
        if not (may_be_forwarded or self.may_be_forwarded()):
            await _await_input(connection, EXIT_S)
            has_exited = connection.is_ended and not connection.has_response()
            connection.abort()
            return not has_exited
        if await self.is_refused_late(connection):
            if not connection.has_response():
                self._vacant_instance, self._vacant_until = instance, time.monotonic() + VACANT_S
            return False
        connection.abort()
        return True

    async def is_listening(self) -> bool:
        """Returns whether a connection is accepted, if only by a port forwarder."""
        try:
            (await self.connect()).abort()
        except OSError:
            return False
        return True

    async def is_refused_late(self, connection: InstanceConnection) -> bool:
        """Waits up to FORWARDING_S on a new connection, without sending anything. Closes the connection and returns
        True unless it is still usable and still belongs to the same ready instance."""
        since_ms = self.instance.since_ms
        await _await_input(connection, FORWARDING_S)
        is_current = self.is_listed_as_ready() and self.instance.since_ms == since_ms
        if connection.is_ended or connection.has_response() or not is_current:
            connection.abort()
            return True
        self.end_vacancy()
        return False

    def end_request(self) -> None:
        self.in_flight_count -= 1
        if self._is_retired:
            self._close_if_idle()

    def add_websocket(self, websocket: Tunnel) -> None:
        self.websockets.add(websocket)
        if not self.is_listed_as_ready():
            self._start_drain_timer()

    def updated(self) -> None:
        """Called when the instance's record has changed."""
        if self._access != self.instance.access:  # The clients must reconnect under the new rules.
            self._access = self.instance.access
            for websocket in self.websockets:
                websocket.request_close()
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


async def _await_input(connection: InstanceConnection, timeout_s: float) -> None:
    """Waits until a new connection has data, has ended or has timed out. A cancellation closes the connection."""
    connection.set_timeout(timeout_s)
    try:
        with contextlib.suppress(OSError):
            await connection.receive()
    except asyncio.CancelledError:
        connection.abort()
        raise
