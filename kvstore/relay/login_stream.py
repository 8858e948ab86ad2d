"""Opens upstream watches for the client streams that have outlived their token.

A member keeps the user of an open stream after its token has expired, but rejects a new stream. The proxy therefore
opens one spare stream for each token while the token is valid, and later multiplexes new watches on that stream.
"""

import asyncio
import contextlib
import itertools
import secrets
from collections import deque
from typing import Any, Final, cast

from kvstore import errors
from kvstore.client import Client, ClientError, Watch
from kvstore.client.errors import InvalidAuthToken
from kvstore.client.rpc.methods import WATCH
from kvstore.client.watch import WatchStream
from kvstore.member.api.services.watch import NO_ID
from kvstore.pb.etcdserverpb_pb2 import WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse
from kvstore.relay.upstream import as_client_error, open_stream
from kvstore.shared.backoff import Backoff

BACKOFF_S: Final = (0.05, 0.5)  # initial and maximum delay between attempts to reach a member


class LoginStream:
    """The spare stream of one token. It is reopened whenever it breaks, until the cluster rejects the token."""

    def __init__(self, client: Client, token: str, key: bytes) -> None:
        """The stream identifies its user by briefly watching `key`."""
        self.token = token
        self.alias = secrets.token_hex()
        """Replaces the token in the SourcePool, so that no new client stream can share these watches."""
        self.client = client
        self.stream: WatchStream | None = None
        self._ids = itertools.count(1)
        self._substreams: dict[int, Substream] = {}
        # A rejection has no ID, so only the order identifies it.
        self._unconfirmed: deque[Substream] = deque()
        self._task = asyncio.create_task(self._run(key))

    def watch(self, key: bytes, **options: Any) -> Watch:
        """Returns a watch that uses this stream. The arguments are those of Client.watch()."""
        return _MultiplexedWatch(self, self.client.watch(key, **options))

    def create(self, request: WatchRequest) -> Substream:
        """Sends a create request. Raises InvalidAuthToken if the stream has broken."""
        if self.stream is None:
            raise InvalidAuthToken(errors.InvalidAuthToken.text)
        request.create_request.watch_id = watch_id = next(self._ids)
        self._substreams[watch_id] = substream = Substream(self.stream, watch_id)
        self._unconfirmed.append(substream)
        substream.put(request)
        return substream

    async def _run(self, key: bytes) -> None:
        backoff = Backoff(*BACKOFF_S)
        while True:
            try:
                await self._serve(await open_stream(self.client, WATCH), key)
            except Exception as error:
                if not as_client_error(error).elsewhere:
                    return
            await asyncio.sleep(backoff.next_s())

    async def _serve(self, stream: WatchStream, key: bytes) -> None:
        try:
            stream.put(WatchRequest(create_request=WatchCreateRequest(key=key)))
            response = await stream.read(self.client.caller.settings.timeout_s)
            if response.canceled and errors.PermissionDenied.text not in response.cancel_reason:
                raise InvalidAuthToken(response.cancel_reason)
            stream.put(WatchRequest(cancel_request=WatchCancelRequest(watch_id=0)))
            self.stream = stream
            while True:
                self._dispatch(await stream.read(None))
        finally:
            stream.cancel()
            self.stream = None
            for substream in self._substreams.values():
                substream.responses.put_nowait(None)
            self._substreams.clear()
            self._unconfirmed.clear()

    def _dispatch(self, response: WatchResponse) -> None:
        if response.created:
            receivers = [self._unconfirmed.popleft()]
        elif response.watch_id == NO_ID:
            receivers = [substream for substream in self._substreams.values() if substream.is_confirmed]
        else:
            receivers = [self._substreams[response.watch_id]] if response.watch_id in self._substreams else []
        for substream in receivers:
            substream.is_confirmed = True
            substream.responses.put_nowait(response)
            if response.canceled:
                del self._substreams[substream.id]

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class Substream:
    """One watch on a LoginStream, with the methods of a Stream that a Watch calls. It needs no flow control, because a
    WatchSource either reads immediately or closes its stream."""

    def __init__(self, stream: WatchStream, watch_id: int) -> None:
        self.id = watch_id
        self.endpoint = stream.endpoint
        self.is_confirmed = False
        # None follows the last response.
        self.responses: asyncio.Queue[WatchResponse | None] = asyncio.Queue()
        self.blame = stream.blame
        self._stream = stream

    def put(self, request: WatchRequest) -> None:
        with contextlib.suppress(ClientError):  # read() reports the end of the stream.
            self._stream.put(request)

    async def write(self, request: WatchRequest) -> None:
        self.put(request)

    async def read(self, timeout_s: float | None) -> WatchResponse:
        """Returns the next response. There is no timeout, because no other member would accept the token."""
        if (response := await self.responses.get()) is None:
            raise InvalidAuthToken(errors.InvalidAuthToken.text)
        return response

    def cancel(self) -> None:
        self.put(WatchRequest(cancel_request=WatchCancelRequest(watch_id=self.id)))
        self.responses.put_nowait(None)

    async def close(self) -> None:
        self.cancel()


class _MultiplexedWatch(Watch):
    def __init__(self, login: LoginStream, unopened: Watch) -> None:
        super().__init__(unopened._caller, unopened._state)
        self._login = login

    async def _open(self) -> WatchStream:
        return cast(WatchStream, self._login.create(self._state.create_request()))
