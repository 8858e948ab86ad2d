"""A counter that many clients can update concurrently."""

from kvstore.client.arguments import to_bytes
from kvstore.client.values import ValueClient


class Counter:
    """An integer that is stored in one key as decimal text. If a response is lost, `add()` raises `OutcomeUnknown`, and
    the change may or may not have been applied."""

    def __init__(self, client: ValueClient, name: str | bytes) -> None:
        self._client = client
        self._key = to_bytes(name)

    async def value(self) -> int:
        """Returns the current value, or 0 if the key does not exist."""
        return int(await self._client.value(self._key) or 0)

    async def add(self, amount: int = 1) -> int:
        """Adds `amount` atomically, and returns the new value."""
        new = await self._client.update(self._key, lambda old: str(int(old or 0) + amount))
        assert new is not None, "a number is written"
        return int(new)
