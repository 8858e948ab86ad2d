"""Counts the announced instances by service and state, for /metrics.

A service whose last instance is gone is reported for another day with zero ready instances. If its time series
disappeared instead, an alert on the count would never fire, or would clear while the service is still down."""

import threading
from collections import Counter
from collections.abc import Mapping

from kvstore.catalog.instance import ROOT, State
from kvstore.catalog.instance_table import InstanceTable, Item
from kvstore.pb.mvccpb_pb2 import KeyValue

REMEMBERED_S = 24 * 3600.0


class InstanceCounts:
    """Counts instances and caches their decoded records, because decoding thousands of records is slow and few records
    change between scrapes. Scrapes may run concurrently in several threads."""

    def __init__(self) -> None:
        self._table = InstanceTable()
        self._stored: Mapping[bytes, bytes] = {}
        self._seen_at: dict[str, float] = {}  # when each service was last announced
        self._lock = threading.Lock()

    def count(
        self, stored: Mapping[bytes, bytes], announced: Mapping[bytes, float], now: float
    ) -> Counter[tuple[str, str]]:
        """Returns the instance counts by (service, state). `stored` holds the encoded KeyValues under instance.ROOT by
        key, and `announced` is Context.announced."""
        with self._lock:
            deleted_keys = self._stored.keys() - stored.keys()
            changed_keys = [key for key, encoded in stored.items() if self._stored.get(key) != encoded]
            self._table.apply(Item(key, None) for key in deleted_keys)
            self._table.apply(Item(key, KeyValue.FromString(stored[key]).value) for key in changed_keys)
            self._stored = stored
            counts = Counter((instance.service, instance.state.value) for _, instance in self._table)
            for key, seen_at in announced.items():
                if key.startswith(ROOT.encode()):
                    service = key.decode(errors="replace").removeprefix(ROOT)
                    self._seen_at[service] = max(seen_at, self._seen_at.get(service, seen_at))
            self._seen_at |= {service: now for service, _ in counts}
            self._seen_at = {
                service: seen_at for service, seen_at in self._seen_at.items() if now - seen_at < REMEMBERED_S
            }
            counts.update({(service, State.READY.value): 0 for service in self._seen_at})
            return counts
