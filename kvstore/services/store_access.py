"""Checks that a client can still read a key, with few requests. The store ends a watch when it rejects the client or
loses its quorum, so only a hung store takes a read to detect."""

import asyncio
import time

from kvstore.client import Client, ClientError
from kvstore.client.errors import NoLeader, PermissionDenied
from kvstore.client.rpc.methods import WATCH
from kvstore.client.rpc.sources import EndpointsFile, source_of
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchRequest

READ_S, READ_WITH_AGENT_S = 8.0, 60.0
"""The seconds between two reads while the watch lasts. Without an agent, they must reveal a hung store in 15 s."""
LEADERLESS_S = 3.0
"""The seconds for which a member has had no leader when it ends its watches, with the default election timeout."""


def has_agent(client: Client) -> bool:
    """Returns whether the agent of `kvctl up` maintains the client's endpoints, and therefore reports a hung store."""
    return isinstance(source_of(client.caller.settings.endpoints), EndpointsFile)


class AccessCheck:
    """Reads the key, and then watches it until close() is called."""

    def __init__(self, client: Client, key: str, *, needs_permission: bool) -> None:
        self._client, self._key, self._needs_permission = client, key, needs_permission
        self._watch: asyncio.Task[None] | None = None
        self._read_due_at = 0.0
        self.unnoticed_s = 0.0  # how long the present failure had lasted before the watch revealed it

    async def check(self) -> ClientError | None:
        """Returns why the key cannot be read. A denied read counts only if `needs_permission` is set."""
        if time.monotonic() < self._read_due_at and self._watch and not self._watch.done():
            return None
        self._read_due_at = 0.0
        try:
            await self._client.get(self._key)
        except ClientError as error:
            return error if self._needs_permission or not isinstance(error, PermissionDenied) else None
        self._read_due_at = time.monotonic() + (READ_WITH_AGENT_S if has_agent(self._client) else READ_S)
        self.unnoticed_s = 0.0
        if self._watch is None or self._watch.done():
            self._watch = asyncio.create_task(self._until_interrupted())
        return None

    def close(self) -> None:
        if self._watch is not None:
            self._watch.cancel()

    async def _until_interrupted(self) -> None:
        caller = self._client.caller
        try:
            stream = caller.open_stream(caller.choice.pinned, WATCH)  # A Watch would hide interruptions.
            try:
                await stream.write(WatchRequest(create_request=WatchCreateRequest(key=self._key.encode())))
                while not (await stream.read(None)).canceled:
                    pass
            finally:
                stream.cancel()
        except ClientError as error:
            self.unnoticed_s = LEADERLESS_S if isinstance(error, NoLeader) else 0.0
