"""Generates watches, writes and faults from a seed. The cases wait for everything that a server owes its readers."""

import asyncio
import functools
from random import Random

from kvstore.pb.etcdserverpb_pb2 import MoveLeaderRequest, WatchCreateRequest
from tests.integration.cluster.failover.faults import FAULTS, member_with_id
from tools.launcher.waiting import until

TOKEN_TTL_S = 1
KEYS = [b"%s/%d" % (prefix, number) for prefix in (b"a", b"b", b"c") for number in range(3)]
UNWATCHED_KEY = b"0"
LARGE_RANGE = b"a/large/", b"a/large0"
RANGES = [(b"a/", b"a0"), (b"a/0", b"a/2"), (b"a/1", b""), (b"b/", b"b0"), (b"b/", b"\0"), (b"c/1", b"")]
FILTERS = [[], [], [], [WatchCreateRequest.NOPUT], [WatchCreateRequest.NODELETE]]
WATCHES_PER_READER = 4
PROGRESS_RETRY_S = 0.05


class WatchCases:
    """The cases of one seed. No random choice depends on a response, so every server gets the same cases."""

    def __init__(self, seed, store, readers):
        self._random = Random(seed)
        self._store = store
        self._readers = readers

    async def run(self):
        cases = [
            self.fall_behind,
            self.compact,
            self.restart,
            self.progress_under_writes,
            self.expire_tokens if self._store.has_passwords else self.notify_idle_watches,
        ]
        await self._run({case.__name__: case for case in cases})

    async def run_failovers(self, cluster, faults):
        await self._run(
            {name: functools.partial(self.fail_member, cluster, getattr(faults, name)) for name in FAULTS}
        )

    async def _run(self, cases_by_name):
        cases = list(cases_by_name.items())
        self._random.shuffle(cases)
        for name, case in cases:
            print(f"{name} at revision {self._store.revision}")
            await self._replace_watches()
            await case()
            await self._sync()
        for reader in self._readers:
            for watch in reader.watches.values():
                watch.record.complete = True

    # The cases

    async def fall_behind(self):
        """Two readers stop for 20 MiB of events. One resumes in bursts, and the other only after a compaction."""
        slow, stale, steady = self._random.sample(self._readers, 3)
        for reader in (slow, stale):
            self._watch(reader, RANGES[0], filters=[], start_revision=0)
        self._watch(steady, LARGE_RANGE, filters=[WatchCreateRequest.NOPUT], prev_kv=True, fragment=True)
        await self._sync()
        slow.reading.clear()
        stale.reading.clear()
        for number in range(320):
            await self._store.put([b"a/large/%d" % (number % 48)], self._random.randbytes(64 << 10))
            if number % 20 == 0:
                await self._write(1)
                slow.request_progress()
        await self._store.delete(*LARGE_RANGE)  # The 3 MiB of previous values need fragments.
        await self._sync()
        for _ in range(5):
            slow.reading.set()
            slow.request_progress()
            await self._write(3)
            slow.reading.clear()
            await self._write(3)
        slow.reading.set()
        await self._sync()
        await self._store.compact(self._store.revision)
        stale.reading.set()

    async def compact(self):
        """Watches of one range start before, at and after the compaction revision."""
        await self._sync()  # The checker now rejects a cancellation of any existing watch.
        revision = self._store.revision - self._random.randint(1, 5)
        await self._store.compact(revision)
        # A proxy has no events of the first range, because no other watch covers it.
        for key_range in ((b"a", b"c"), self._random.choice(RANGES)):
            for offset in (-1, 0, -3, 1):
                self._watch(self._random.choice(self._readers), key_range, start_revision=revision + offset)
        await self._write(10)

    async def restart(self):
        stopped = self._random.choice(self._readers)
        stopped.reading.clear()
        await self._write(10)
        await self._store.restart()
        await self._write(10)
        stopped.reading.set()

    async def fail_member(self, cluster, fault):
        """A member that serves watches fails. Old and new watches catch up before it returns."""
        await self._sync()
        used = member_with_id(cluster, self._random.choice(self._readers).member_id)
        other = next(member for member in cluster.members if member is not used)
        if used is cluster.leader():  # The writer must know the outcome of every write.
            used.calls("Maintenance/MoveLeader", MoveLeaderRequest(targetID=other.status().header.member_id))
        other.wait_ready()
        self._store.use(other)
        with fault(used):
            await self._write(10)
            await self._sync()
            await self._replace_watches()
            await self._sync()
        await asyncio.to_thread(cluster.wait_ready)

    async def expire_tokens(self):
        """Streams outlive their tokens, and then create watches."""
        await self._sync()
        tokens = {reader.token for reader in self._readers}

        async def have_expired():
            await asyncio.sleep(1.5 * TOKEN_TTL_S)  # Each check restarts the TTL.
            return all([await self._store.has_expired(token) for token in tokens])

        await until(have_expired, "the tokens to expire")
        await self._write(10)
        await self._sync()
        active, *_ = self._random.sample(self._readers, 3)
        stream_counts = [reader.stream_count for reader in self._readers]
        for key_range in (*RANGES, (b"1", b"")):
            self._watch(active, key_range, start_revision=0)
        await self._write(10)
        await self._sync()
        assert [reader.stream_count for reader in self._readers] == stream_counts, "a stream ended"

    async def progress_under_writes(self):
        await self._sync()
        counts = {reader: len(reader.progress) for reader in self._readers}
        for _ in range(60):
            for reader in self._readers:
                reader.request_progress()
            await self._write(1)
        for reader, count in counts.items():
            await self._write_until(
                lambda reader=reader, count=count: reader.request_progress() or len(reader.progress) > count,
                f"a progress response for {reader.name} under writes",
            )

    async def notify_idle_watches(self):
        """Idle watches get notifications, also while they filter out events or an enclosing range is busy."""
        reader = self._random.choice(self._readers)
        self._watch(reader, RANGES[0])
        self._watch(reader, RANGES[0], progress_notify=True, filters=[WatchCreateRequest.NOPUT])
        self._watch(reader, (b"a/idle", b""), progress_notify=True)
        self._watch(reader, (b"b/idle", b""), progress_notify=True)
        idle_watches = list(reader.watches.values())[-3:]
        await self._sync()
        revision = self._store.revision
        await self._write_until(
            lambda: all(watch.notified_revision > revision for watch in idle_watches),
            "progress notifications",
        )

    # Their steps

    def _watch(self, reader, key_range, **fields):
        random, revision = self._random, self._store.revision
        past = max(1, self._store.compact_revision, revision - random.randrange(40))
        generated = {
            "start_revision": random.choice([0, past, past, revision, revision + 1, revision + 6]),
            "filters": random.choice(FILTERS),
            **{option: random.random() < 0.4 for option in ("prev_kv", "fragment", "progress_notify")},
        }
        reader.create(WatchCreateRequest(key=key_range[0], range_end=key_range[1], **generated | fields))

    async def _replace_watches(self):
        """Creates watches and cancels the oldest ones, under writes."""
        for reader in self._readers:
            for _ in range(3):
                self._watch(reader, self._random.choice(RANGES))
                if self._random.random() < 0.2:
                    reader.cancel(max(reader.watches))
                reader.request_progress()
                await self._write(2)
            for watch_id in list(reader.watches)[:-WATCHES_PER_READER]:
                reader.cancel(watch_id)

    async def _write(self, count):
        random = self._random
        for _ in range(count):
            if random.random() < 0.2:
                key = random.choice(KEYS)
                await self._store.delete(key, key[:2] + b"9")
            else:
                await self._store.put(random.sample(KEYS, random.randint(1, 3)), random.randbytes(8))

    async def _write_until(self, condition, what):
        async def write_and_check():
            await self._store.put([b"a/busy"], b"")
            return condition()

        await until(write_and_check, what)

    async def _sync(self):
        """Waits until every reader that is reading has caught up, and has received a progress response."""
        readers = [reader for reader in self._readers if reader.reading.is_set()]
        starts = [watch.record.request.start_revision for each in readers for watch in each.watches.values()]
        while self._store.revision < max(starts, default=0):  # A future watch prevents progress responses.
            await self._store.put([UNWATCHED_KEY], b"")
        await asyncio.gather(*map(self._sync_reader, readers))

    async def _sync_reader(self, reader):
        await until(reader.has_all_responses, f"the responses to the requests of {reader.name}")
        count = len(reader.progress)

        async def has_caught_up():
            reader.request_progress()
            await asyncio.sleep(PROGRESS_RETRY_S)
            return self._store.revision in reader.progress[count:]

        await until(has_caught_up, f"{reader.name} to reach revision {self._store.revision}")
        before = reader.stream_count, len(reader.progress)
        reader.request_progress()
        await until(
            lambda: (reader.stream_count, len(reader.progress)) > before,
            f"the response to a single progress request of {reader.name}, which has caught up",
        )
