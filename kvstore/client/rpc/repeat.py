"""Retries idempotent writes. Such a write must be harmless if it is applied twice, or if an earlier attempt takes
effect after later writes. Usually a transaction's condition ensures this."""

from collections.abc import Awaitable, Callable

from kvstore.client.errors import OutcomeUnknown

ATTEMPTS_MAX = 5


async def until_known[T](write: Callable[[], Awaitable[T]]) -> T:
    """Retries the write while its outcome is unknown, for example because the leader failed while processing it. Raises
    OutcomeUnknown after ATTEMPTS_MAX attempts, each of which can take the client's `timeout_s`."""
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return await write()
        except OutcomeUnknown:
            continue
    return await write()
