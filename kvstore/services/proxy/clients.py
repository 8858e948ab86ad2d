"""Groups the proxy's connections by client address, and limits the memory that they hold together.

Counting every buffered byte would slow each request. Instead, a timer adds up the estimates of all connections. If the
sum exceeds the limit, idle connections are closed, which clients reopen when they need them. Only if that is not enough
does the client that holds the most lose its largest connections, so the requests of other clients are not affected.
In HTTP/2, a few bytes of input can allocate far more before the timer fires, so its growth also triggers a check.
"""

import asyncio
import heapq
import logging
import math
import socket
import time
from typing import Final

from kvstore.services.proxy.connection import CONNECTION_BYTES, STALLED_BYTES, Connection
from kvstore.services.proxy.headers import TrustedProxies

CHECK_S: Final = 0.1  # the time between two checks of the memory; a gigabit link delivers 12 MB in this time
CHECK_S_PER_CONNECTION: Final = 20e-6  # lengthens that interval, so that checks take little of the CPU time
MIN_GROWTH_DIVISOR: Final = 16  # near the limit, memory may grow by 1/16 of it between two early checks
MIN_IDLE_S: Final = 1.0  # a connection that was used more recently is probably still loading a page
WARNING_S: Final = 10.0  # the minimum time between two warnings, because any client can cause them

log = logging.getLogger(__name__)


def client_name(ip: str) -> str:
    """Returns an IPv4 address unchanged, and the /64 network of an IPv6 address, since one host may use all of it."""
    if ":" not in ip:
        return ip
    if ip.startswith("::ffff:") and "." in ip:
        return ip.removeprefix("::ffff:")
    packed = socket.inet_pton(socket.AF_INET6, ip.partition("%")[0])
    network = packed[:8] + bytes(8)  # the first 64 bits
    return socket.inet_ntop(socket.AF_INET6, network) + "/64"


class Client:
    """The connections from one IPv4 address, one IPv6 network or one trusted proxy."""

    def __init__(self, name: str, is_trusted: bool) -> None:
        self.name = name
        self.is_trusted = is_trusted
        self.connections: set[Connection] = set()
        self.request_count = 0  # requests in progress
        # Whether the latest check aborted one of the connections, whose memory may not be free yet.
        self.is_over_memory = False

    def descriptors(self) -> int:
        """Returns how many file descriptors the client holds, including one upstream connection for each request."""
        return len(self.connections) + self.request_count


class Clients:
    """The clients that have a connection."""

    def __init__(self, trusted: TrustedProxies) -> None:
        self.by_name: dict[str, Client] = {}
        self.max_memory_bytes = 0  # for all connections; set by the listener
        self.out_of_memory_at = -math.inf  # when that limit was last exceeded
        self._trusted = trusted
        self._is_check_scheduled = False
        self._checked_bytes = 0  # the total at the latest check
        self._idle_bytes: int | None = None  # the idle connections' part of that total; computed on demand
        self._reserved_bytes = 0  # for responses that may stall; only idle connections make room for them
        self._growth_bytes = 0  # reported since that check
        self._warned_at = -math.inf

    def add(self, connection: Connection, ip: str) -> Client:
        """Adds a connection to its client, and returns the client."""
        is_trusted = ip in self._trusted
        name = ip if is_trusted else client_name(ip)
        client = self.by_name.get(name)
        if client is None:
            client = self.by_name[name] = Client(name, is_trusted)
        client.connections.add(connection)
        if not self._is_check_scheduled:
            self._schedule_check(0)
        return client

    def remove(self, connection: Connection, client: Client) -> None:
        client.connections.remove(connection)
        if not client.connections:
            del self.by_name[client.name]

    def report_growth(self, size_bytes: int) -> None:
        """Checks the memory immediately if this allocation may have exceeded the limit. May abort any connection."""
        self._growth_bytes += size_bytes
        if (
            self._checked_bytes + self._growth_bytes > self.max_memory_bytes
            and self._growth_bytes > self.max_memory_bytes // MIN_GROWTH_DIVISOR
        ):
            self._enforce_limit()

    def could_exhaust_memory(self, request_count: int) -> bool:
        """Returns whether the limit could be exceeded if this many further responses stalled. Idle connections
        do not count, because the next check closes as many as those responses need."""
        needed_bytes = request_count * (CONNECTION_BYTES + STALLED_BYTES)
        self._reserved_bytes = max(self._reserved_bytes, needed_bytes)
        excess_bytes = self._checked_bytes + needed_bytes - self.max_memory_bytes
        if excess_bytes <= 0:
            return False
        if self._idle_bytes is None:
            idle = self._idle_connections(asyncio.get_running_loop().time())
            self._idle_bytes = sum([connection.memory_bytes() for connection in idle])
        return excess_bytes > self._idle_bytes

    def _idle_connections(self, now: float) -> list[Connection]:
        """Returns the connections that may be closed. The search is costly, so it runs only if memory is short."""
        return [
            connection
            for client in self.by_name.values()
            for connection in client.connections
            if not connection.is_evicted and connection.idle_s(now) >= MIN_IDLE_S
        ]

    def warn(self, message: str) -> None:
        """Logs that a limit was reached, unless that was logged recently."""
        now = time.monotonic()
        if now >= self._warned_at + WARNING_S:
            self._warned_at = now
            log.warning("%s", message)

    def _schedule_check(self, connection_count: int) -> None:
        self._is_check_scheduled = True
        delay_s = CHECK_S + CHECK_S_PER_CONNECTION * connection_count
        asyncio.get_running_loop().call_later(delay_s, self._check_memory)

    def _check_memory(self) -> None:
        self._is_check_scheduled = False
        if count := self._enforce_limit():
            self._schedule_check(count)

    def _enforce_limit(self) -> int:
        """Closes connections if they hold too much memory. Returns the number of connections before that."""
        total_bytes, count = 0, 0
        for client in self.by_name.values():
            client.is_over_memory = False
            count += len(client.connections)
            for connection in client.connections:
                if not connection.is_evicted:
                    total_bytes += connection.memory_bytes()
        excess_bytes = total_bytes + self._reserved_bytes - self.max_memory_bytes
        if excess_bytes > 0:
            now = asyncio.get_running_loop().time()
            total_bytes -= _close_idle(self._idle_connections(now), excess_bytes, now)
        self._idle_bytes, self._reserved_bytes = None, 0
        self._checked_bytes, self._growth_bytes = total_bytes, 0
        if total_bytes > self.max_memory_bytes:
            self.out_of_memory_at = time.monotonic()
            self._shed(total_bytes - self.max_memory_bytes)
        return count

    def _shed(self, excess_bytes: int) -> None:
        """Repeatedly aborts the largest connection of the client that holds the most, until enough memory is free."""
        remaining: dict[str, list[Connection]] = {}
        largest: list[tuple[int, str]] = []  # a heap of each client's negated bytes and its name
        for client in self.by_name.values():
            remaining[client.name] = sorted(client.connections, key=_memory_bytes)
            largest.append(
                (-sum([connection.memory_bytes() for connection in client.connections]), client.name)
            )
        heapq.heapify(largest)
        limit_mib = self.max_memory_bytes >> 20
        self.warn(f"closing connections from {largest[0][1]}: connections hold more than {limit_mib} MiB")
        while excess_bytes > 0 and largest:
            negated_bytes, name = heapq.heappop(largest)
            connection = remaining[name].pop()
            freed_bytes = connection.memory_bytes()
            self.by_name[name].is_over_memory = True
            connection.abort()
            excess_bytes -= freed_bytes
            if remaining[name]:
                heapq.heappush(largest, (negated_bytes + freed_bytes, name))


def _close_idle(idle: list[Connection], excess_bytes: int, now: float) -> int:
    """Closes the connections that have been idle longest, until `excess_bytes` are free. Returns the freed bytes."""
    freed_bytes = 0
    for connection in sorted(idle, key=lambda one: -one.idle_s(now)):
        if connection.stalled_s() < 0:  # The client has received everything.
            freed_bytes += connection.memory_bytes()
            connection.is_evicted = True
            connection.close(MIN_IDLE_S)
            if freed_bytes >= excess_bytes:
                break
    return freed_bytes


def _memory_bytes(connection: Connection) -> int:
    return connection.memory_bytes()
