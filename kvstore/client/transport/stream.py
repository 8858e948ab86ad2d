"""The client side of a streaming RPC."""

import asyncio
from collections import deque
from collections.abc import Callable

from google.protobuf.message import DecodeError, Message

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientError, ConnectionLost, RequestTimeout, from_ending
from kvstore.client.rpc.methods import Method
from kvstore.client.rpc.permissions import advise
from kvstore.client.transport.channel import Channel
from kvstore.client.transport.connection import Connection
from kvstore.client.transport.heads import Metadata
from kvstore.client.transport.replies import Ending
from kvstore.rpc import Status


class Stream[Request: Message, Response: Message]:
    """A streaming RPC, for one reader and one writer at a time. Canceling a read loses no message, because the message
    is kept for the next read. Unread messages apply backpressure to the server, so memory stays bounded."""

    def __init__(
        self,
        endpoint: Endpoint,
        channel: Channel,
        method: Method[Request, Response],
        metadata: Metadata,
        request: Request | None = None,
    ) -> None:
        """Opens the RPC on a connected channel. If `request` is given, it is the only request. Raises Unreachable."""
        self.endpoint = endpoint
        # If set, this receives each message as it arrives, and reads return only the end of the stream.
        self.on_message: Callable[[bytes], None] | None = None
        self._parse: Callable[[bytes], Response] = method.response.FromString
        self._path, self._request = method.path, request
        self._messages: deque[bytes] = deque()
        self._ending: Ending | None = None
        self._cancelled = False
        self._waiter: asyncio.Future[None] | None = None  # the waiting reader
        self._may_wake = False
        self._writer: asyncio.Future[None] | None = None  # the writer that flow control has blocked
        message = None if request is None else request.SerializeToString()
        self._channel = channel
        self._connection, self._call = channel.open(method.path, metadata, self, message)

    @property
    def connection(self) -> Connection:
        return self._connection

    @property
    def has_alternatives(self) -> bool:
        """Whether the endpoint's host name also resolves to other addresses than the one that this stream uses."""
        return self._connection.address is not None

    def blame(self, error: ClientError) -> ClientError:
        """Records in `error` that it happened at this stream's address, for Caller.note(), and returns it."""
        error._address = self._connection.address
        return error

    def reserve(self, limit_s: float) -> None:
        """Makes the connection stay open for `limit_s` after the client has given it up."""
        self._connection.reserve(limit_s)

    def put(self, request: Request) -> None:
        """Sends a small, infrequent request without waiting for flow control. Raises the error that ended the RPC."""
        self._raise_if_ended()
        self._connection.send(self._call, request.SerializeToString())

    async def write(self, request: Request) -> None:
        """Sends a request, and waits until flow control lets it through. Raises the error that ended the RPC."""
        self.put(request)
        while self._call.pending:
            self._writer = asyncio.get_running_loop().create_future()
            try:
                await self._writer
            finally:
                self._writer = None
            self._raise_if_ended()

    def half_close(self) -> None:
        """Tells the server that no more requests follow. Responses can still be read."""
        self._connection.half_close(self._call)

    async def read(self, timeout_s: float | None) -> Response:
        """Returns the next response. Raises ConnectionLost or another ClientError if the stream has ended."""
        response = await self.next(timeout_s)
        if response is None:
            raise self._error()
        return response

    async def next(self, timeout_s: float | None) -> Response | None:
        """Returns the next message, or None if the server ended the call with OK."""
        if not await self._readable(timeout_s):
            raise self.blame(RequestTimeout(f"no response from {self.endpoint.name} within {timeout_s} s"))
        if self._messages and not self._cancelled:
            message = self._messages.popleft()
            self._connection.taken(self._call, message)
            try:
                return self._parse(message)
            except DecodeError as error:
                raise ClientError(f"cannot decode the response: {error}", code=Status.INTERNAL) from None
        if self._ending is not None and self._ending.status is Status.OK:
            return None
        raise self._error()

    async def wait(self, timeout_s: float | None) -> bool:
        """Waits until a message or the end of the stream can be read, and returns True. Returns False after timeout_s,
        or if wake() is called."""
        self._may_wake = True
        try:
            return await self._readable(timeout_s)
        finally:
            self._may_wake = False

    async def replace_if_silent(self, timeout_s: float) -> None:
        """Checks the connection because a response is late, as Channel.replace_if_silent() describes."""
        await self._channel.replace_if_silent(self._connection, timeout_s)

    @property
    def is_replaced(self) -> bool:
        """Whether the stream's connection is silent, and a new connection to its endpoint works."""
        connection = self._connection
        return connection.liveness.is_silent and not connection.takes_calls and self._channel.is_connected

    def give_up_if_silent(self) -> None:
        """Gives up the connection if nothing has arrived since the call of replace_if_silent()."""
        if self._connection.liveness.is_silent:
            self._connection.give_up(f"{self.endpoint.name} is unresponsive")

    async def ping_or_abort(self, timeout_s: float) -> None:
        """Pings the server. If nothing arrives within `timeout_s`, aborts the connection and all of its RPCs."""
        if not await self._connection.responds_within(timeout_s):
            self._connection.abort(
                f"{self.endpoint.name} is unresponsive: no response to a ping within {timeout_s:.3g} s"
            )

    def wake(self) -> None:
        """Interrupts a pending wait(), if there is one. A pending read is not affected."""
        if self._may_wake:
            _release(self._waiter)

    async def _readable(self, timeout_s: float | None) -> bool:
        if self._is_readable:
            return True
        loop = asyncio.get_running_loop()
        waiter = self._waiter = loop.create_future()
        timer = None if timeout_s is None else loop.call_later(timeout_s, _release, waiter)
        try:
            await waiter
        finally:
            self._waiter = None
            if timer is not None:
                timer.cancel()
        return self._is_readable

    def cancel(self) -> None:
        if self._ending is None and not self._cancelled:
            self._connection.cancel(self._call)
        self._cancelled = True
        _release(self._waiter)
        _release(self._writer)

    async def close(self) -> None:
        self.cancel()

    @property
    def _is_readable(self) -> bool:
        return bool(self._messages) or self._ending is not None or self._cancelled

    def _raise_if_ended(self) -> None:
        if self._ending is not None or self._cancelled:
            raise self._error()

    def _error(self) -> ClientError:
        if self._ending is not None and self._ending.status is Status.OK:
            return self.blame(ConnectionLost("the server ended the stream"))
        if self._cancelled or self._ending is None:
            return self.blame(ConnectionLost("the stream was cancelled"))
        return self.blame(advise(from_ending(self._ending, write=False), self._path, self._request))

    # Callbacks from the connection

    def message(self, data: bytes) -> None:
        if self.on_message is not None:
            self._connection.taken(self._call, data)
            self.on_message(data)
            return
        self._messages.append(data)
        _release(self._waiter)

    def ended(self, ending: Ending) -> None:
        self._ending = ending
        _release(self._waiter)
        _release(self._writer)

    def drained(self) -> None:
        _release(self._writer)


def _release(waiter: asyncio.Future[None] | None) -> None:
    """Wakes the coroutine that awaits `waiter`, if there is one."""
    if waiter is not None and not waiter.done():
        waiter.set_result(None)
