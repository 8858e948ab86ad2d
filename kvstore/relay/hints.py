"""kvstore.v1.Readiness/Hints for the gRPC proxy's clients. Requests for the same keys share one upstream stream.

A hint tells routers about a change to an instance before the change is committed. Hints are useful only if they arrive
immediately (kvstore/member/api/services/hints.py), so none are stored. Clients miss hints while the proxy is not
connected to a member.
"""

import asyncio
from typing import Any, Final, cast

from google.protobuf.message import DecodeError

from kvstore.client import Client, ClientError
from kvstore.client.rpc.methods import HINTS
from kvstore.member.api.hint_delivery import HintDelivery
from kvstore.member.state.watch.watcher import Watcher
from kvstore.relay.forwarding import Encoded, method_of
from kvstore.relay.namespace import Namespace
from kvstore.relay.upstream import Upstream, as_client_error, token_of
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod

RETRY_S: Final = 0.5
# The member has already matched each hint to the request, so all listeners use this key.
_ANY_KEY: Final = b"\0"


class HintRelay:
    """The proxy's Hints service, which keeps one shared upstream stream per token and request."""

    def __init__(self, upstream: Upstream, namespace: Namespace) -> None:
        self._upstream = upstream
        self.namespace = namespace
        self._shared_hints: dict[tuple[str, bytes], SharedHints] = {}  # by token and request
        self._close_tasks: set[asyncio.Task[None]] = set()

    def methods(self) -> Methods:
        return {HINTS.path: StreamMethod(lambda call: HintListener(self, call))}

    def join(self, listener: HintListener, token: str, request: bytes) -> SharedHints:
        shared = self._shared_hints.get((token, request))
        if shared is None or shared.has_failed:
            shared = SharedHints(self._upstream.acquire(token), token, request, self.namespace)
            self._shared_hints[token, request] = shared
        shared.listeners[listener] = shared.delivery.subscribe(listener.call, _ANY_KEY, b"")
        return shared

    def leave(self, listener: HintListener, shared: SharedHints) -> None:
        shared.delivery.unsubscribe(shared.listeners.pop(listener))
        if shared.listeners or shared.is_closed:
            return
        shared.is_closed = True
        if self._shared_hints.get((shared.token, shared.request)) is shared:
            del self._shared_hints[shared.token, shared.request]
        task = asyncio.get_running_loop().create_task(self._close(shared))
        self._close_tasks.add(task)
        task.add_done_callback(self._close_tasks.discard)

    async def _close(self, shared: SharedHints) -> None:
        await shared.close()
        await self._upstream.release(shared.token)

    async def close(self) -> None:
        for shared in self._shared_hints.values():
            await shared.close()


class SharedHints:
    """A shared upstream stream of hints, which is reopened whenever it breaks."""

    def __init__(self, client: Client, token: str, request: bytes, namespace: Namespace) -> None:
        """`token` is the token that `client` uses. `request` is an encoded HintsRequest with the namespace applied."""
        self.token = token
        self.request = request
        self.listeners: dict[HintListener, Watcher] = {}  # each with its subscription
        self.delivery = HintDelivery(asyncio.get_running_loop().call_soon)
        self.has_failed = False  # the cluster has rejected the request
        self.is_closed = False
        self._client = client
        self._namespace = namespace
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        caller, method = self._client.caller, method_of(HINTS.path)
        while True:
            endpoint = await caller.take(caller.order())
            try:
                await caller.connect(endpoint, caller.settings.dial_timeout_s)
                stream = caller.open_server_stream(endpoint, method, cast(Any, Encoded(self.request)))
                try:
                    while True:
                        hint = self._namespace.response(HINTS.path, await stream.read(None))
                        self.delivery.publish(_ANY_KEY, hint)
                finally:
                    stream.cancel()
            except Exception as error:
                client_error = as_client_error(error)
                if not client_error.elsewhere:  # Retrying on another member would not help.
                    self.has_failed = True
                    for listener in list(self.listeners):
                        listener.fail(client_error)
                    return
            await asyncio.sleep(RETRY_S)

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class HintListener:
    """One client's stream."""

    def __init__(self, relay: HintRelay, call: StreamCall) -> None:
        self._relay = relay
        self.call = call
        self._shared_hints: SharedHints | None = None

    def message(self, data: bytes) -> None:
        if self._shared_hints is not None:  # the stream has only one request
            return
        try:
            request = self._relay.namespace.request(HINTS.path, data)
        except DecodeError as error:
            self.call.finish(Status.INTERNAL, f"grpc: error unmarshalling request: {error}")
        else:
            self._shared_hints = self._relay.join(self, token_of(self.call.metadata), request)

    def fail(self, problem: ClientError) -> None:
        self.cancelled()
        self.call.finish(problem.code, problem.message)

    def half_closed(self) -> None:
        """Does nothing, because the client continues to receive hints."""

    def cancelled(self) -> None:
        shared, self._shared_hints = self._shared_hints, None
        if shared is not None:
            self._relay.leave(self, shared)

    def drained(self) -> None:
        """Does nothing, because hints that do not fit are dropped instead of queued."""
