"""Keeps the tokens that clients use valid on all members, so that a failover logs no client out.

A simple token expires separately on each member, when that member has not seen it for --auth-token-ttl.
"""

import asyncio
from typing import Final

from kvstore.client import Client, ClientError
from kvstore.client.endpoints import Endpoint
from kvstore.client.rpc.caller import Question
from kvstore.client.rpc.methods import RANGE
from kvstore.pb.etcdserverpb_pb2 import RangeRequest

REFRESH_INTERVAL_S: Final = 30.0  # a tenth of the default --auth-token-ttl
TOKENS_MAX: Final = 50_000  # per interval, to bound the memory
TOKEN_LENGTH_MAX: Final = 100  # A longer token is a JWT, whose expiry is fixed.
_READ: Final = RangeRequest(key=b"health", serializable=True, count_only=True)


class TokenRefresh:
    """Collects the tokens of successful requests, and presents them to the members that the proxy does not use."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._used: set[str] = set()

    def used(self, token: str) -> None:
        if 0 < len(token) <= TOKEN_LENGTH_MAX and len(self._used) < TOKENS_MAX:
            self._used.add(token)

    async def refresh(self, now: float) -> None:
        tokens, self._used = self._used, set()
        await asyncio.gather(*(self._present(tokens, other) for other in self._client.caller.order()[1:]))

    async def _present(self, tokens: set[str], endpoint: Endpoint) -> None:
        caller = self._client.caller
        for token in tokens:
            question = Question(RANGE, _READ, write=False, leader=False, metadata=(("token", token),))
            try:
                await caller.attempt(endpoint, question, caller.settings.timeout_s)
            except ClientError as error:  # Even a denied read restarts the TTL.
                if error.elsewhere:
                    return
