"""Moves a long-lived stream from member to member. Watches, announcements and hints all use this loop."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import TypeVar

from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ClientError
from kvstore.client.rpc.caller import Caller

T = TypeVar("T")

CONNECT_TIMEOUT_MIN_S = 2.0
"""The least number of seconds for connecting and logging in. A login can take longer than a short dial timeout."""


async def reconnecting(
    caller: Caller,
    use: Callable[[Endpoint], Awaitable[T]],
    pause: Callable[[dict[Endpoint, ClientError]], Awaitable[None]],
    *,
    is_final: Callable[[ClientError], bool],
) -> T:
    """Connects to one endpoint after another and calls `use`, which opens the stream, until that call returns.

    An error for which `is_final` is true is raised. A rejected token is renewed. When all endpoints have failed, or one
    has failed in a way that every member would, `pause` receives the errors, and the next round begins."""
    timeout_s = max(caller.settings.dial_timeout_s, CONNECT_TIMEOUT_MIN_S)
    while True:
        failures: dict[Endpoint, ClientError] = {}
        waiting = caller.order()
        while waiting:
            endpoint, token = await caller.take(waiting), ""
            try:
                await caller.connect(endpoint, timeout_s)
                token = caller.token
                return await use(endpoint)
            except ClientError as error:
                if is_final(error):
                    raise
                caller.note(endpoint, error)
                failures[endpoint] = error
                may_succeed_elsewhere = error.elsewhere
                with contextlib.suppress(ClientError):
                    may_succeed_elsewhere |= await caller.renewed(endpoint, error, token, timeout_s)
                if not may_succeed_elsewhere:
                    break
        await pause(failures)
