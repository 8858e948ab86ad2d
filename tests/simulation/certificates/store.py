"""The part of the client's interface that an issuer uses, on keys in memory."""

import asyncio
import contextlib
import itertools
from types import SimpleNamespace

from kvstore.client.results import Event, KeyValue

LATENCY_S = 0.005


class Store:
    def __init__(self):
        self.kvs = {}
        self.feeds = []
        self._revisions, self._lease_ids = itertools.count(1), itertools.count(1)

    async def get(self, key):
        await asyncio.sleep(LATENCY_S)
        return SimpleNamespace(kvs=[self.kvs[key]] if key in self.kvs else [])

    async def txn(self, conditions, operations):
        await asyncio.sleep(LATENCY_S)
        if succeeded := all(self._holds(condition.message) for condition in conditions):
            for operation in operations:
                if (put := operation.message.request_put).key:
                    self.put(put.key, put.value, put.lease)
                else:
                    self.delete(operation.message.request_delete_range.key)
        return SimpleNamespace(succeeded=succeeded)

    @contextlib.asynccontextmanager
    async def lease(self, ttl_s):
        lease_id = next(self._lease_ids)
        try:
            yield SimpleNamespace(id=lease_id)
        finally:
            has_crashed = asyncio.current_task().cancelling()
            asyncio.get_running_loop().call_later(ttl_s if has_crashed else 0, self._expire, lease_id)

    def put(self, key, value, lease=0):
        self.kvs[key] = KeyValue(key, value, mod_revision=next(self._revisions), lease=lease)
        self._publish(Event("PUT", self.kvs[key]))

    def delete(self, key):
        if key in self.kvs:
            self._publish(Event("DELETE", self.kvs.pop(key)))

    def _publish(self, event):
        for feed in self.feeds:
            asyncio.get_running_loop().call_soon(feed.apply, [event], 0)

    def _expire(self, lease_id):
        for key in [key for key, kv in self.kvs.items() if kv.lease == lease_id]:
            self.delete(key)

    def _holds(self, compare):
        assert compare.result == compare.EQUAL
        field = compare.WhichOneof("target_union")
        return getattr(self.kvs.get(compare.key), field, 0) == getattr(compare, field)
