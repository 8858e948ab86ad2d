"""Repeating writes that do no harm when they are made twice, and when an earlier attempt takes effect after later
writes. Mostly a condition sees to that."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from kvstore.client.errors import OutcomeUnknown

T = TypeVar("T")
ATTEMPTS_MAX = 5


async def until_known(write: Callable[[], Awaitable[T]]) -> T:
    """Makes the write again while its outcome is unknown, as when the leader dies with it in hand. Raises
    OutcomeUnknown after several attempts, each as long as the client's timeout_s."""
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return await write()
        except OutcomeUnknown:
            continue
    return await write()
