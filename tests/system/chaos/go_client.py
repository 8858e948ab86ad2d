"""Makes a client send its requests like etcd's Go client, with the same deadlines and retry rules.

The rules come from grpc-go, and from client/v3/retry_interceptor.go and retry.go in etcd:

- Requests go to the connected members in round-robin order.
- A request that fails with DEADLINE_EXCEEDED or CANCELLED before the client's own deadline is retried, even if it is a
  write, because the client assumes that only this attempt has timed out.
- After UNAVAILABLE, only reads, lease grants and lease revocations are retried.
- A request that no member has processed is retried.
- grpc-timeout is the exact remaining time, or 0 if none remains.

The members must therefore ensure that no write takes effect twice.
"""

import asyncio
import math
from functools import partial

from kvstore.client.errors import ClientError, Unreachable, from_ending, from_status
from kvstore.client.rpc.methods import LEASE_GRANT, LEASE_REVOKE, LEASE_TIME_TO_LIVE, RANGE
from kvstore.client.transport.channel import _UnaryListener
from kvstore.client.transport.replies import Delivery, Ending
from kvstore.rpc import Status

RETRYABLE_METHODS = (RANGE, LEASE_GRANT, LEASE_REVOKE, LEASE_TIME_TO_LIVE)
ATTEMPTS_MAX = 100
PAUSE_S = 0.025
TIMEOUTS_S = (0.02, 0.1, 0.4, 1.0)
TIMEOUT_VALUE_LIMIT = 10**8
"""grpc-timeout has at most 8 digits."""


def call_as_go_does(client, random):
    """Replaces the client's unary calls with those of the Go client. Each call gets a random timeout from
    TIMEOUTS_S."""
    go_client = _GoClient(client, random)
    caller = client.caller
    caller.read, caller.write = partial(go_client.call, write=False), partial(go_client.call, write=True)


class _GoClient:
    def __init__(self, client, random):
        self._caller = client.caller
        self._random = random
        self._clock = asyncio.get_running_loop().time
        self._endpoints = client.caller.choice.endpoints
        self._endpoint_index = random.randrange(len(self._endpoints))

    async def call(self, method, request, *, write, **settings):
        deadline = self._clock() + self._random.choice(TIMEOUTS_S)
        quorum = len(self._endpoints) // 2 + 1
        ending = Ending(Status.UNAVAILABLE)
        for attempt in range(ATTEMPTS_MAX):
            if attempt and not attempt % quorum:
                await asyncio.sleep(min(PAUSE_S * self._random.uniform(0.9, 1.1), deadline - self._clock()))
                if self._clock() >= deadline:
                    break
            endpoint = await self._next_endpoint(deadline)
            ending, answer = await self._attempt(endpoint, method, request, deadline)
            if ending.status is Status.OK:
                return method.response.FromString(answer)
            if ending.status in (Status.DEADLINE_EXCEEDED, Status.CANCELLED):
                if self._clock() >= deadline:
                    break
            elif ending.delivery is Delivery.SENT:
                error = from_status(ending.status, ending.text, write=False)
                if method not in RETRYABLE_METHODS or error.code is not Status.UNAVAILABLE:
                    break
        raise from_ending(ending, write=write)

    async def _next_endpoint(self, deadline):
        """Returns the next connected endpoint, and dials the others in the background. Raises Unreachable at the
        deadline."""
        while self._clock() < deadline:
            for _ in self._endpoints:
                self._endpoint_index = (self._endpoint_index + 1) % len(self._endpoints)
                try:
                    await self._caller.connect(self._endpoints[self._endpoint_index], 0)
                except Unreachable:
                    continue
                return self._endpoints[self._endpoint_index]
            await asyncio.sleep(0.005)
        raise Unreachable("no member accepts connections")

    async def _attempt(self, endpoint, method, request, deadline):
        """Sends the request once, and returns its final status (an Ending) and the response. The call is canceled
        at the deadline."""
        answer = _UnaryListener(asyncio.get_running_loop().create_future())
        metadata = (("grpc-timeout", _encode_timeout(deadline - self._clock())),)
        try:
            connection, call = self._caller._channel(endpoint).open(
                method.path, metadata, answer, request.SerializeToString()
            )
        except ClientError as error:
            return Ending(error.code, error.message, Delivery.UNSENT), b""
        try:
            async with asyncio.timeout_at(deadline):
                return await answer.done, answer.data or b""
        except TimeoutError:
            return Ending(Status.DEADLINE_EXCEEDED, "context deadline exceeded"), b""
        finally:
            connection.cancel(call)


def _encode_timeout(left_s):
    """Encodes a grpc-timeout header as grpc-go does: in the finest unit that fits, rounded up."""
    for unit, per_s in (("n", 10**9), ("u", 10**6)):
        value = math.ceil(max(left_s, 0.0) * per_s)
        if value < TIMEOUT_VALUE_LIMIT:
            return f"{value}{unit}"
    return f"{math.ceil(left_s * 1000)}m"
