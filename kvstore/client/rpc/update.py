"""The steps of a read-modify-write, between which the asyncio and synchronous clients call the user's function."""

import asyncio

from kvstore.client.arguments import to_bytes
from kvstore.client.compare import Compare, Op
from kvstore.client.etcd_api import EtcdClient
from kvstore.client.requests import Key
from kvstore.client.results import KeyValue, RangeResult
from kvstore.client.threads.turns import Turn
from kvstore.shared.backoff import Backoff

TURN_MAX_S = 1.0
"""Seconds after which other updates of the key stop waiting for this one. The limit is needed because the user's
function may be slow or may itself update the same key. It also keeps the timeouts of queued updates from adding up
during an outage."""


def conflict_backoff() -> Backoff:
    """Returns the delays after a compare-and-swap has lost against another process."""
    return Backoff(0.002, 0.25)


class Update:
    """One update of a key: call read(), then write() until it succeeds, and finally end()."""

    def __init__(self, client: EtcdClient, key: Key) -> None:
        self._client = client
        self._key = to_bytes(key)
        self._stored: KeyValue | None = None
        self._conflicts = 0
        self._backoff = conflict_backoff()
        self._turn: Turn | None = None
        self._turn_timer: asyncio.TimerHandle | None = None
        self.value: bytes | None = None
        """The latest known value, or None if the key does not exist."""

    async def read(self) -> None:
        """Waits for the client's earlier updates of the key, and reads the value."""
        self._turn = Turn((self._client, "update", self._key))
        await self._turn.wait()
        self._turn_timer = asyncio.get_running_loop().call_later(TURN_MAX_S, self._turn.end_all)
        self._remember(await self._client.get(self._key))

    async def write(self, new: str | bytes | None) -> bool:
        """Writes `new`, or deletes the key if it is None. Returns False if the key has changed since it was read, in
        which case `value` is the current value."""
        key, stored = self._key, self._stored
        if new is not None or stored is not None:
            is_unchanged = Compare.mod_revision(key) == (0 if stored is None else stored.mod_revision)
            operation = (
                Op.delete(key) if new is None else Op.put(key, new, lease=stored.lease if stored else 0)
            )
            result = await self._client.txn([is_unchanged], [operation], [Op.get(key)])
            if not result.succeeded:
                await self._after_conflict(result.responses[0])
                return False
        self.value = None if new is None else to_bytes(new)
        self.end()
        return True

    def end(self) -> None:
        """Lets the next update of the key begin. It is safe to call this method more than once."""
        if self._turn_timer is not None:
            self._turn_timer.cancel()
        if self._turn is not None:
            self._turn.end()

    async def abandon(self) -> None:
        """Calls end() on the event loop, for a synchronous caller."""
        self.end()

    async def _after_conflict(self, current: object) -> None:
        assert isinstance(current, RangeResult), "the failure branch reads the key"
        self._conflicts += 1
        if self._conflicts % 2 == 0:  # The immediate retry has conflicted too, so back off.
            await asyncio.sleep(self._backoff.next_s())
            current = await self._client.get(self._key)
        self._remember(current)

    def _remember(self, result: RangeResult) -> None:
        self._stored = result.kvs[0] if result.kvs else None
        self.value = None if self._stored is None else self._stored.value
