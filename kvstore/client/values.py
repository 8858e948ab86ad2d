"""Convenience methods for values: reading one value, a prefix as a dict, JSON, pagination and compare-and-swap."""

import json
from collections.abc import AsyncIterator, Callable
from typing import Any, overload

from kvstore.client.compare import Compare, Op
from kvstore.client.etcd_api import EtcdClient
from kvstore.client.requests import HasId, Key, key_range, range_request
from kvstore.client.results import DeleteResult, Entry, PutResult, RangeResult, entry
from kvstore.client.rpc import methods
from kvstore.client.rpc.paging import PageSize, read_pages
from kvstore.client.rpc.update import Update


class ValueClient(EtcdClient):
    """The value methods of Client. Keys in their results are str, and values are bytes."""

    @overload
    async def value(self, key: Key, default: bytes) -> bytes: ...

    @overload
    async def value(self, key: Key, default: bytes | None = None) -> bytes | None: ...

    async def value(self, key: Key, default: bytes | None = None) -> bytes | None:
        """Returns the value of a key, or `default` if the key does not exist."""
        kvs = (await self.get(key)).kvs
        return kvs[0].value if kvs else default

    async def values(self, prefix: Key) -> dict[str, bytes]:
        """Returns a dict of all keys that begin with `prefix` and their values, in key order. They are read in one
        response, which must fit into memory. For larger ranges, use `scan()`."""
        # get() would spend most of its time on KeyValue objects, and calls of to_text() would add a fifth.
        response = await self.caller.read(methods.RANGE, range_request(prefix, prefix=True))
        return {kv.key.decode("utf-8", "surrogateescape"): kv.value for kv in response.kvs}

    async def get_json(self, key: Key, default: Any = None) -> Any:
        """Returns the value of a key decoded from JSON, or `default` if the key does not exist. Raises `ValueError` if
        the value is not JSON."""
        kvs = (await self.get(key)).kvs
        return json.loads(kvs[0].value) if kvs else default

    async def put_json(self, key: Key, value: Any, *, lease: int | HasId = 0) -> PutResult:
        """Writes `value` as JSON in UTF-8. Raises `TypeError` if it cannot be serialized."""
        return await self.put(key, json.dumps(value, ensure_ascii=False), lease=lease)

    async def scan(
        self, prefix: Key = "", *, page_size: int = 1000, keys_only: bool = False
    ) -> AsyncIterator[Entry]:
        """Yields all keys that begin with `prefix`, in key order and as of one revision.

            async for kv in client.scan("users/"):
                print(kv.key, kv.value)

        The keys are read `page_size` at a time, or fewer if the values are large. Raises `Compacted` if the revision is
        compacted during the scan."""
        async for page in self.pages(prefix, page_size=page_size, keys_only=keys_only):
            for kv in page:
                yield kv

    async def pages(
        self, prefix: Key = "", *, page_size: int = 1000, keys_only: bool = False
    ) -> AsyncIterator[list[Entry]]:
        """Yields the same keys as `scan()`, in lists of up to `page_size` entries."""
        key, end = key_range(prefix, prefix=True)
        revision = 0

        async def read(start: bytes, limit: int) -> RangeResult:
            return await self.get(start, range_end=end, limit=limit, revision=revision, keys_only=keys_only)

        async for page in read_pages(read, key, PageSize(page_size, first_keys=page_size)):
            revision = revision or page.revision
            yield [entry(kv) for kv in page.kvs]

    async def swap(self, key: Key, value: str | bytes) -> bytes | None:
        """Writes the key. Returns its previous value, or None if it did not exist."""
        previous = (await self.put(key, value, prev_kv=True)).prev_kv
        return None if previous is None else previous.value

    @overload
    async def pop(self, key: Key, default: bytes) -> bytes: ...

    @overload
    async def pop(self, key: Key, default: bytes | None = None) -> bytes | None: ...

    async def pop(self, key: Key, default: bytes | None = None) -> bytes | None:
        """Deletes the key. Returns its value, or `default` if it did not exist."""
        deleted: DeleteResult = await self.delete(key, prev_kv=True)
        return deleted.prev_kvs[0].value if deleted.prev_kvs else default

    async def create(self, key: Key, value: str | bytes = b"", *, lease: int | HasId = 0) -> bool:
        """Writes the key only if it does not exist. Returns whether it was written."""
        return await self.compare_and_swap(key, None, value, lease=lease)

    async def compare_and_swap(
        self, key: Key, old: str | bytes | None, new: str | bytes | None, *, lease: int | HasId = 0
    ) -> bool:
        """Writes `new` only if the current value equals `old`, and returns whether it did. None stands for a missing
        key: `old=None` creates the key, and `new=None` deletes it."""
        condition = Compare.version(key) == 0 if old is None else Compare.value(key) == old
        operation = Op.delete(key) if new is None else Op.put(key, new, lease=lease)
        return (await self.txn([condition], [operation])).succeeded

    async def update(self, key: Key, change: Callable[[bytes | None], str | bytes | None]) -> bytes | None:
        """Updates a value atomically, without overwriting concurrent changes, and returns the new value.

            await client.update("visits", lambda old: str(int(old or 0) + 1))

        The function `change` receives the current value, or None if the key does not exist. It returns the new value,
        or None to delete the key. If another client writes the key concurrently, `change` is called again. The key
        keeps its lease. Concurrent updates of one key through one client take turns, so they do not conflict."""
        update = Update(self, key)
        try:
            await update.read()
            while not await update.write(change(update.value)):
                pass
        finally:
            update.end()
        return update.value
