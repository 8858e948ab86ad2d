"""Locks: for one holder, for many readers or one writer, and for a limited number of holders."""

from kvstore.client.recipes.leased import Leased
from kvstore.client.values import ValueClient


class Lock(Leased):
    """An exclusive lock that is granted in the order of the requests. It also excludes holders of Go's
    `concurrency.Mutex` and of `etcdctl lock` with the same name."""


class ReadLock(Leased):
    """A shared lock that many readers can hold concurrently. It waits for all earlier requests for the WriteLock of the
    same name. Go's `recipe.RWMutex` uses the same keys."""

    _own, _queue = b"read/", b"write/"


class WriteLock(Leased):
    """An exclusive lock that also excludes holders of the ReadLock of the same name. Go's `recipe.RWMutex` uses the
    same keys."""

    _own, _subqueues = b"write/", (b"read/", b"write/")


class Semaphore(Leased):
    """A lock with at most `limit` holders at a time, granted in the order of the requests. All clients must use the
    same limit."""

    def __init__(
        self,
        client: ValueClient,
        name: str | bytes,
        limit: int,
        *,
        ttl_s: float = 10,
        timeout_s: float | None = None,
    ) -> None:
        if limit < 1:
            raise ValueError(f"a semaphore needs a limit of at least 1, not {limit}")
        self._limit = limit
        super().__init__(client, name, ttl_s=ttl_s, timeout_s=timeout_s)
