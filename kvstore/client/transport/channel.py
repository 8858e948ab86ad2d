"""The channel to one endpoint: its connection, which is opened on first use and then reused, and its RPCs.

The backoff is 50 ms at first and doubles up to 1 s. A connection that the server is about to close (GOAWAY) is kept for
its calls in progress, and new calls use a new connection. A request is written only to a connection whose server has
sent its settings. If there is no such connection, the request was certainly not sent.

client/DESIGN.md lists the states and timers of a connection.
"""

import asyncio
import ssl

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientClosed, Unreachable
from kvstore.client.rpc.calls import Call, CallListener, UnaryResponse
from kvstore.client.rpc.settings import Settings
from kvstore.client.tls import TlsContext
from kvstore.client.transport.connection import Address, Connection, State
from kvstore.client.transport.dial import DialFailed, Make, dial
from kvstore.client.transport.heads import Heads, Metadata
from kvstore.client.transport.replies import Ending
from kvstore.shared.backoff import Backoff

BACKOFF_FIRST_S = 0.05
BACKOFF_LONGEST_S = 1.0
SLOW_DIAL_FACTOR = 4
"""The multiple of the dial timeout for which a handshake may continue alongside newer attempts."""
FAILED_ADDRESSES_MAX = 8
"""The number of failed addresses that a channel remembers. A name's addresses may keep changing for months."""
CLOSED = "the client was closed"
_LOST = DialFailed("the connection was lost")


class _UnaryListener(UnaryResponse):
    """The listener of a unary call, which passes the final status to a future."""

    __slots__ = ("done",)

    def __init__(self, done: asyncio.Future[Ending]) -> None:
        super().__init__()
        self.done = done

    def ended(self, ending: Ending) -> None:
        if not self.done.done():
            self.done.set_result(ending)


class Channel:
    """Manages the connection to one endpoint, including dialing and backoff, and starts RPCs on it."""

    def __init__(self, endpoint: Endpoint, tls: TlsContext | None, settings: Settings) -> None:
        self._loop = asyncio.get_running_loop()
        self._endpoint = endpoint
        self._tls = tls
        self._context: ssl.SSLContext | None = None  # of the current connection
        self._settings = settings
        self._keepalive_s = settings.keepalive_s
        self._connection: Connection | None = None
        self._connections: set[Connection] = set()  # the current connection and those that are draining
        self._dialing: asyncio.Task[None] | None = None
        self._slow_dial: asyncio.Task[None] | None = None  # a handshake that continues after its timeout
        self._failure: DialFailed | None = None
        self._failed_addresses: list[Address] = []  # a dial tries them last, in this order
        self._backoff = Backoff(BACKOFF_FIRST_S, BACKOFF_LONGEST_S)
        self._backoff_until = 0.0
        self._closed = False
        self._heads = Heads(endpoint, secure=tls is not None)

    def __repr__(self) -> str:
        return f"<Channel to {self._endpoint.name}: {self.state}>"

    @property
    def state(self) -> State:
        """The state of the current connection, or of the attempt to get one."""
        if self._connection is not None:
            return self._connection.state
        if self._closed:
            return State.CLOSED
        if self._dialing is not None:
            return State.DIALING
        return State.BACKOFF if self._is_backing_off else State.IDLE

    @property
    def _is_backing_off(self) -> bool:
        return self._failure is not None and self._loop.time() < self._backoff_until

    @property
    def address(self) -> Address | None:
        """The current connection's address, if the endpoint's host name has several."""
        return None if self._connection is None else self._connection.address

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and self._connection.takes_calls

    async def connect(self, timeout_s: float, *, again: bool = False) -> None:
        """Ensures that there is a connection that accepts RPCs. `again=True` skips the backoff after a failure. Raises
        Unreachable or ClientClosed."""
        if self.is_connected:
            return
        if self._closed:
            raise ClientClosed("the client is closed")
        if self._dialing is None:
            if self._is_backing_off and not again:
                raise self._unreachable(self._failure or _LOST)
            self._dialing = asyncio.create_task(self._dial(), name=f"dial {self._endpoint.name}")
        dialing, limit_s = self._dialing, min(timeout_s, self._settings.dial_timeout_s)
        await asyncio.wait((dialing,), timeout=max(limit_s, 0.0))
        if self._closed:
            raise ClientClosed("the client is closed")
        if self.is_connected:
            return
        if not dialing.done():
            raise self._unreachable(self._failure or self._timeout_failure(limit_s))
        dialing.result()
        raise self._unreachable(self._failure or _LOST)

    async def replace_if_silent(self, connection: Connection, timeout_s: float) -> None:
        """Waits up to `timeout_s` for any data on a connection, and otherwise starts to dial its replacement.

        The connection stays in use until the replacement works. If the network is down or the server is overloaded,
        giving up the connection sooner would gain nothing, and cost the server a handshake and new streams."""
        # Recent data also counts. Otherwise, the checks of many instances could exceed the server's limit on frames.
        if connection.liveness.heard_ago_s < timeout_s / 10 or await connection.responds_within(timeout_s):
            return
        if connection is not self._connection:  # It is draining, so new calls use another connection anyway.
            connection.give_up(f"{self._endpoint.name} is unresponsive: no response within {timeout_s:.3g} s")
        elif self._dialing is None:
            self._try_last(connection.address)
            self._dialing = asyncio.create_task(self._dial(), name=f"dial {self._endpoint.name}")

    async def check(self, timeout_s: float) -> None:
        """Applies replace_if_silent() to the current connection, and waits up to `timeout_s` more for a replacement."""
        if self._connection is not None:
            await self.replace_if_silent(self._connection, timeout_s)
            if self._dialing is not None:
                await asyncio.wait((self._dialing,), timeout=timeout_s)

    async def _dial(self) -> None:
        """Makes one attempt. After the dial timeout, one handshake may continue, because the server may have a queue of
        them. Newer attempts still start, because a load balancer may lead them to a better server."""
        limit_s = self._settings.dial_timeout_s
        accepted: Connection | None = None

        def start_handshake() -> Connection:
            nonlocal accepted
            accepted = self._new_connection()
            return accepted

        new_attempt = asyncio.create_task(self._attempt(start_handshake), name=f"dial {self._endpoint.name}")
        attempts = [new_attempt]
        if self._slow_dial is not None and not self._slow_dial.done():
            attempts.insert(0, self._slow_dial)
        self._slow_dial = None
        try:
            done, _ = await asyncio.wait(attempts, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                attempts.remove(attempt)
                attempt.result()
            if not done:
                self._failed(self._timeout_failure(limit_s))
            if self._failure is not None and accepted and (not done or new_attempt in done):
                self._try_last(accepted.address)  # The host of a hung member still accepts connections.
            if self._failure is not None and attempts and (accepted or len(attempts) > 1):
                self._slow_dial = attempts.pop(0)
        finally:
            for attempt in attempts:
                attempt.cancel()
            try:
                await asyncio.gather(*attempts, return_exceptions=True)
            finally:
                self._dialing = None

    async def _attempt(self, make: Make) -> None:
        limit_s = self._settings.dial_timeout_s
        try:
            async with asyncio.timeout(SLOW_DIAL_FACTOR * limit_s):
                context = None if self._tls is None else self._tls.current()
                connection = await dial(self._endpoint, context, make, last=self._failed_addresses)
        except TimeoutError:
            self._failed(self._timeout_failure(limit_s))
        except DialFailed as error:
            self._failed(error)
        else:
            self._failure = None
            self._backoff.reset()
            self._use(connection, context)

    def _use(self, connection: Connection, context: ssl.SSLContext | None) -> None:
        """Makes a new connection the current one, unless the connection that it should replace has responded."""
        previous = self._connection
        self._connections.add(connection)
        if previous is not None and previous.takes_calls and not previous.liveness.is_silent:
            connection.retire()
            return
        self._connection, self._context = connection, context
        if previous is not None and previous.takes_calls:
            previous.give_up(f"{self._endpoint.name} responds only on a new connection")

    def _new_connection(self) -> Connection:
        settings = self._settings
        return Connection(
            settings.max_message_bytes,
            self._keepalive_s,
            settings.keepalive_timeout_s,
            self._on_connection_changed,
        )

    def _failed(self, failure: DialFailed) -> None:
        self._failure = failure
        self._backoff_until = self._loop.time() + self._backoff.next_s()

    def avoid(self, address: Address | None) -> None:
        """Makes later calls use another of the host name's addresses, because a call has failed at `address`. Calls in
        progress continue on their connection. A connection to another address stays, because the channel may have moved
        while the call was waiting."""
        self._try_last(address)
        if self._connection is not None and address is not None and address == self._connection.address:
            self._connection.retire()

    def _try_last(self, address: Address | None) -> None:
        if address is not None:
            others = [other for other in self._failed_addresses if other != address]
            self._failed_addresses = [*others, address][-FAILED_ADDRESSES_MAX:]

    def use_current_certificates(self) -> None:
        """Makes later calls use a new connection if the TLS files have changed. A connection keeps the identity with
        which it was opened, even after that certificate is revoked. Calls in progress continue."""
        if self._connection is not None and self._tls is not None and not self._tls.is_current(self._context):
            self._connection.retire()

    def leave(self) -> None:
        """Closes the present connections after their requests have had time to finish, so that streams move to another
        endpoint."""
        reason = f"{self._endpoint.name} is no longer one of the endpoints"
        for connection in list(self._connections):
            connection.retire()
            asyncio.get_running_loop().call_later(self._settings.timeout_s, connection.abort, reason)

    def _on_connection_changed(self, connection: Connection) -> None:
        if self._connection is connection:
            self._connection = None
            if connection.too_many_pings:  # gRPC's keepalive specification requires pinging less often.
                self._keepalive_s *= 2
        if connection.is_gone:
            self._connections.discard(connection)

    def _timeout_failure(self, limit_s: float) -> DialFailed:
        # The caller may have used up its timeout before dialing.
        when = f"within {limit_s:.3g} s" if limit_s > 0.01 else "in time"
        return DialFailed(f"no connection to {self._endpoint.name} {when}")

    def _unreachable(self, failure: DialFailed) -> Unreachable:
        reasons = {self._endpoint.name: failure.reason}
        return Unreachable(failure.reason, reasons=reasons, by_tls=failure.by_tls)

    def abandon(self) -> None:
        """Closes the channel from outside its event loop, which has stopped."""
        self._closed = True
        self._connection = None
        for connection in list(self._connections):
            connection.abort("the event loop has ended", may_park=False)

    def disown(self) -> None:
        """Called in a forked process: drops the connections, which the parent still uses, without closing them."""
        for connection in self._connections:
            connection.disown()

    def retire(self) -> None:
        """Closes the channel without waiting. RPCs in progress continue."""
        self._closed = True
        for task in filter(None, (self._dialing, self._slow_dial)):
            task.cancel()
        for connection in list(self._connections):
            connection.retire()

    async def close(self) -> None:
        self._closed = True
        for task in filter(None, (self._dialing, self._slow_dial)):
            task.cancel()
            await asyncio.wait((task,))
        self._connection = None
        closing = [connection.close(CLOSED) for connection in list(self._connections)]
        await asyncio.gather(*closing)

    # Calls

    async def unary(
        self, path: str, metadata: Metadata, message: bytes, deadline: float
    ) -> tuple[Ending, bytes]:
        """Makes a unary RPC, and returns its final status and, if the status is OK, the response. `deadline` is a time
        on the event loop's clock."""
        connection, loop = self._connection, asyncio.get_running_loop()
        if connection is None or not connection.takes_calls:
            return Ending.unsent(_LOST.reason), b""
        left_s = deadline - loop.time()
        if left_s <= 0:
            return Ending.too_late(), b""
        listener = _UnaryListener(loop.create_future())
        # The header block contains the token, so no variable of this frame may hold it while the call waits.
        call = connection.open(
            self._heads.block(path, metadata, left_s), listener, message=message, ends=True, deadline=deadline
        )
        try:
            ending = await listener.done
        except asyncio.CancelledError:
            connection.cancel(call)
            raise
        return listener.result(ending)

    def open(
        self, path: str, metadata: Metadata, listener: CallListener, message: bytes | None = None
    ) -> tuple[Connection, Call]:
        """Opens a streaming RPC. If `message` is given, it is the client's only message. Raises Unreachable."""
        connection = self._connection
        if self._closed:
            raise ClientClosed("the client is closed")
        if connection is None or not connection.takes_calls:
            raise self._unreachable(_LOST)
        block = self._heads.block(path, metadata)
        call = connection.open(block, listener, message=message, ends=message is not None, holds=True)
        return connection, call
