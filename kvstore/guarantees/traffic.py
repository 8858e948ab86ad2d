"""The workloads. Each runs on its own real client until it is canceled."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvstore.client import Client, Compare, Op
from kvstore.client.errors import ClientError, Compacted, LeaseNotFound
from kvstore.guarantees.history import Violation
from kvstore.guarantees.recording import RevisionLog

FOLDERS = 16  # A folder is a key prefix, such as key/03/.
KEYS_IN_FOLDER = 12
KEYS_IN_FLIGHT = 8
LEASE_TTL_S = 2
FAR_REVISIONS = 30
"""How many revisions in the future a watch may start."""


@dataclass
class Traffic:
    """The workloads and their shared state.

    All keys are under `prefix`. `think_s` is the mean delay between two RPCs of one client. `compacts` enables the
    compaction workload. `compacted` is the latest compacted revision, and watches request nothing older."""

    random: Random
    log: RevisionLog
    think_s: float
    prefix: bytes = b"/"
    compacts: bool = True
    compacted: int = 0
    _values: int = 0
    _tokens: list[int] = field(default_factory=lambda: [0])

    @property
    def last_key(self) -> bytes:
        """The key for the final write, which every watch of the whole key range receives."""
        return self.prefix + b"key/last"

    def new_folder(self) -> bytes:
        """Returns one of FOLDERS key prefixes at random."""
        return self.prefix + b"key/%02d/" % self.random.randrange(FOLDERS)

    def new_value(self) -> bytes:
        """Returns a unique value, so that each version identifies the RPC that wrote it."""
        self._values += 1
        return b"v%d" % self._values + b"." * self.random.choice((0, 10, 10, 100, 1000))

    async def think(self) -> None:
        await asyncio.sleep(self.random.expovariate(1 / self.think_s))

    def key_of(self, folder: bytes) -> bytes:
        """Returns a random key under a prefix from new_folder()."""
        return folder + b"%02d" % self.random.randrange(KEYS_IN_FOLDER)

    async def keys(self, client: Client) -> None:
        """Runs puts, reads, deletes and transactions on the keys of randomly chosen prefixes."""
        random = self.random
        while True:
            folder, roll = self.new_folder(), random.random()
            key = self.key_of(folder)
            with contextlib.suppress(ClientError):
                if roll < 0.35:
                    await client.put(key, self.new_value(), prev_kv=random.random() < 0.3)
                elif roll < 0.55:
                    await client.get(key, serializable=random.random() < 0.3)
                elif roll < 0.65:
                    await client.get(folder, prefix=True, limit=random.choice((0, 5)))
                elif roll < 0.80:
                    await client.delete(key, prev_kv=random.random() < 0.3)
                else:
                    await self._compare_and_swap(client, folder, key)
            await self.think()

    async def _compare_and_swap(self, client: Client, folder: bytes, key: bytes) -> None:
        result = await client.get(key)
        revision = result.kvs[0].mod_revision if result.kvs else 0
        other_key = next(
            candidate for candidate in iter(lambda: self.key_of(folder), b"") if candidate != key
        )
        await client.txn(
            [Compare.mod_revision(key) == revision],
            [Op.put(key, self.new_value()), Op.delete(other_key), Op.get(folder, prefix=True)],
            [Op.get(key)],
        )

    async def watches(self, client: Client) -> None:
        """Runs watches that start at the current, a past, the compacted or a future revision."""
        random = self.random
        while True:
            newest = self.log.last
            start = random.choice(
                (0, max(self.compacted, newest - 50), self.compacted, newest + FAR_REVISIONS)
            )
            folder = self.new_folder()
            key = random.choice((self.prefix + b"key/", folder, self.key_of(folder)))
            watch = client.watch(key, prefix=True, start_revision=start, prev_kv=random.random() < 0.3)
            deadline = time.monotonic() + random.uniform(0.2, 4)
            with contextlib.suppress(ClientError):
                async with watch:
                    while (remaining_s := deadline - time.monotonic()) > 0:
                        if random.random() < 0.3:
                            await watch.request_progress()
                        with contextlib.suppress(TimeoutError):
                            await watch.next(min(remaining_s, random.uniform(0.05, 0.5)))
            await self.think()

    async def one_watch(self, client: Client) -> None:
        """Runs one watch for the entire run. The watch is restarted only if revisions that it needs are compacted while
        it reconnects."""
        while True:
            with contextlib.suppress(Compacted):
                async for _ in client.watch(self.prefix + b"key/", prefix=True):
                    pass
                return  # the client is closed

    async def compactions(self, client: Client) -> None:
        """Compacts at intervals, preferably at a revision that deletes a key, because stores have had bugs there."""
        while True:
            await asyncio.sleep(self.random.uniform(0.5, 3))
            revisions = [
                number
                for number in range(self.compacted + 1, self.log.last + 1)
                if number in self.log.revisions
            ]
            delete_revisions = [
                number for number in revisions[-100:] if all(kv.deleted for kv in self.log.revisions[number])
            ]
            if not revisions:
                continue
            revision = self.random.choice(delete_revisions or revisions)
            with contextlib.suppress(ClientError):
                await client.compact(revision, physical=self.random.random() < 0.3)
                self.compacted = revision

    async def leases(self, client: Client) -> None:
        """Writes keys with a lease, renews the lease for a while, and then revokes it or lets it expire."""
        random, number = self.random, 0
        while True:
            number += 1
            with contextlib.suppress(ClientError):
                lease = await client.lease_grant(LEASE_TTL_S)
                for part in range(random.randint(1, 3)):
                    key = self.prefix + b"lease/%x/%d" % (lease.id, part)
                    await client.put(key, self.new_value(), lease=lease.id)
                with contextlib.suppress(LeaseNotFound):
                    for _ in range(random.randint(0, 4)):
                        await asyncio.sleep(random.uniform(0.1, LEASE_TTL_S / 2))
                        await client.lease_keep_alive_once(lease.id)
                    if random.random() < 0.5:
                        await client.lease_revoke(lease.id)
            await self.think()

    async def locks(self, client: Client) -> None:
        """Competes for one lock. Later holders must have greater fencing tokens, and only the holder may
        write."""
        while True:
            with contextlib.suppress(ClientError, TimeoutError):
                async with client.lock(self.prefix + b"lock", ttl_s=LEASE_TTL_S, timeout_s=5) as lock:
                    if not lock.is_lost and lock.token <= self._tokens[-1]:
                        raise Violation("lock", f"token {lock.token} after {self._tokens[-1]}")
                    self._tokens.append(lock.token)
                    await client.txn([lock.held], [Op.put(self.prefix + b"locked", self.new_value())])
                    await self.think()
            await self.think()

    async def interrupted_locks(self, client: Client) -> None:
        """Simulates applications that are interrupted by Ctrl-C, which asyncio turns into a cancellation, while they
        wait for the lock or hold it."""
        while True:
            application = asyncio.create_task(self._hold_lock(client))
            try:
                await asyncio.wait([application], timeout=self.random.uniform(0, 1))
            finally:
                application.cancel()
                await asyncio.wait([application])
            await asyncio.sleep(self.random.uniform(0.5, 2))

    async def _hold_lock(self, client: Client) -> None:
        with contextlib.suppress(ClientError, TimeoutError):
            async with client.lock(self.prefix + b"lock", ttl_s=LEASE_TTL_S, timeout_s=5) as lock:
                await client.txn([lock.held], [Op.put(self.prefix + b"locked", self.new_value())])
                await asyncio.sleep(1)

    def workloads(self) -> list[tuple[Callable[[Client], Coroutine[Any, Any, None]], int]]:
        """Returns (workload, concurrency) for each client."""
        return [
            *([(self.keys, KEYS_IN_FLIGHT)] * 8),
            *((workload, 1) for workload in (self.watches, self.watches, self.one_watch)),
            *([(self.compactions, 1)] if self.compacts else []),
            (self.interrupted_locks, 1),
            *((workload, 2) for workload in (self.leases, self.leases, self.locks, self.locks)),
        ]
