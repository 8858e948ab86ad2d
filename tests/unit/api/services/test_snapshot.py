"""Snapshots for clients: contents, slow clients, limits, and clean-up."""

import asyncio
import hashlib
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from kvstore.member.api.services import snapshot as module
from kvstore.member.api.services.snapshot import CHUNK_BYTES, STREAMS_MAX, SnapshotService, SnapshotStream
from kvstore.member.snapshot.exporter import Exporter, ExportFailed
from kvstore.member.snapshot.spool import BLOCK_BYTES, NUMBER, SpoolWriter
from kvstore.member.state.auth.store import AuthStore
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.mvcc.quotas import Quotas
from kvstore.member.state.storage.backend import DATABASE
from kvstore.pb.etcdserverpb_pb2 import HashResponse, SnapshotResponse
from kvstore.rpc import Status
from kvstore.shared.scheduler import Scheduler
from tests.support.fakes import FakeCall
from tests.unit.api.harness import Serving
from tests.unit.state.harness import MAP_BYTES, Replica
from tools.launcher.waiting import until


class Call(FakeCall):
    """A call whose client reads the messages with a delay, or never if `reads` is False."""

    def __init__(self, *, reads=True):
        super().__init__()
        self.reads = reads
        self.count_buffered = True
        self.most_buffered = 0
        self.handler = None
        self.over = asyncio.Event()

    def send(self, message):
        super().send(message)
        self.buffered_bytes += len(message) * self.count_buffered
        self.most_buffered = max(self.most_buffered, self.buffered_bytes)
        if self.reads:
            asyncio.get_running_loop().call_soon(self.take)

    def take(self):
        if self.buffered_bytes:
            self.buffered_bytes = 0
            self.handler.drained()

    def finish(self, status=0, message=""):
        super().finish(status, message)
        self.over.set()


class Exports(Exporter):
    """Exports a given content from this process, or fails, once it is allowed to."""

    def __init__(self, folder, content=b"", problem=""):
        super().__init__(str(folder), str(folder), MAP_BYTES, on_unreadable=pytest.fail)
        self.content = content
        self.problem = problem
        self.allowed = asyncio.Event()
        self.allowed.set()
        self.at_once = self.most_at_once = self.made = 0

    @asynccontextmanager
    async def process(self, kind, *, stdin):
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        try:
            await self.allowed.wait()
            if self.problem:
                raise ExportFailed(self.problem)
            output = asyncio.StreamReader()
            output.feed_data(NUMBER.pack(len(self.content)))
            if kind == "snapshot":
                writer = SpoolWriter(stdin, output.feed_data)
                writer.write([self.content], len(self.content))
                output.feed_data(writer.close())
            yield output
            self.made += 1
        finally:
            self.at_once -= 1


def service(exports):
    released, hurried = [], []
    machine = SimpleNamespace(
        memory_bytes=1 << 40,
        applied_index=7,
        durable_index=7,
        revision=3,
        released=released,
        hurried=hurried,
        database=SimpleNamespace(release_dead_readers=lambda: released.append(1)),
        flushes=SimpleNamespace(store_soon=lambda: hurried.append(1)),
        on_auth=[],
    )
    machine.auth, machine.quotas, machine.meter = AuthStore(), Quotas(), StateMeter()
    machine.scheduler = Scheduler(asyncio.get_running_loop().call_soon)
    return SnapshotService(Serving(SimpleNamespace(machine=machine, due=[])).context, exports), machine


def begin(made, *, reads=True):
    call = Call(reads=reads)
    call.handler = SnapshotStream(made, call)
    call.handler.message(b"")
    call.handler.half_closed()
    return call


@pytest.mark.parametrize("size", [1, CHUNK_BYTES, BLOCK_BYTES, 3 * BLOCK_BYTES + 5])
async def test_chunks_and_digest(tmp_path, size):
    content = os.urandom(size)
    call = begin(service(Exports(tmp_path, content))[0])
    await call.over.wait()
    *chunks, last = map(SnapshotResponse.FromString, call.sent)
    assert b"".join(chunk.blob for chunk in chunks) == content
    assert (last.blob, last.remaining_bytes) == (hashlib.sha256(content).digest(), 0)
    left = size
    for chunk in chunks:
        left -= len(chunk.blob)
        assert chunk.remaining_bytes == left
        assert len(chunk.blob) == CHUNK_BYTES or not left
    assert call.ended == (0, "")


async def test_slow_client_is_served_and_a_stalled_one_is_dropped(tmp_path, monkeypatch):
    made, _ = service(Exports(tmp_path, bytes(4 * BLOCK_BYTES)))
    slow = begin(made, reads=False)
    for block in range(1, 5):
        await until(lambda block=block: len(slow.sent) >= block * BLOCK_BYTES // CHUNK_BYTES)
        slow.take()
    await slow.over.wait()
    assert slow.most_buffered < BLOCK_BYTES + 32 * 64
    monkeypatch.setattr(module, "STALL_S", 0.01)
    stalled = begin(made, reads=False)
    await stalled.over.wait()
    assert stalled.ended[0] == Status.DEADLINE_EXCEEDED
    await until(lambda: not made.tasks)


async def test_others_have_a_turn_after_each_block(tmp_path):
    """Even if the client's windows are so large that nothing waits for them."""
    call = begin(service(Exports(tmp_path, bytes(4 * BLOCK_BYTES)))[0], reads=False)
    call.count_buffered = False
    most = before = 0
    while not call.over.is_set():
        await asyncio.sleep(0)
        most, before = max(most, len(call.sent) - before), len(call.sent)
    assert most <= BLOCK_BYTES // CHUNK_BYTES + 1  # the digest follows the last block


async def test_snapshot_waits_until_applied_entries_are_stored(tmp_path):
    exports = Exports(tmp_path, b"x")
    made, machine = service(exports)
    machine.applied_index = 9
    call = begin(made)
    await until(lambda: len(machine.hurried) > 3)
    assert exports.made == 0
    machine.applied_index, machine.durable_index = 100, 9  # what came since is not waited for
    await call.over.wait()
    assert call.ended == (0, "")


async def test_one_export_at_a_time_and_limited_clients(tmp_path):
    exports = Exports(tmp_path, b"x")
    exports.allowed.clear()
    made, machine = service(exports)
    calls = [begin(made) for _ in range(STREAMS_MAX)]
    assert begin(made).ended == (Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    await until(lambda: exports.at_once == 1)
    calls[0].handler.cancelled()
    exports.allowed.set()
    for call in calls[1:]:
        await call.over.wait()
    assert (exports.most_at_once, exports.made, calls[0].sent) == (1, STREAMS_MAX - 1, [])
    await until(lambda: not made.tasks)
    assert len(machine.released) == STREAMS_MAX
    assert begin(made).ended is None


async def test_full_disk_of_the_member(tmp_path):
    replica = Replica(str(tmp_path))
    replica.machine.flush()
    exporter = Exporter(str(tmp_path), "/data/member/snap", MAP_BYTES, pytest.fail)
    where = "No space left on device on the member's machine, in /data/member/snap"
    with open("/dev/full", "wb") as spool, pytest.raises(ExportFailed, match=where):  # noqa: ASYNC230
        async with exporter.process("snapshot", stdin=spool.fileno()) as output:
            await output.readexactly(1 << 20)


async def test_damaged_database_is_checked(tmp_path):
    (tmp_path / DATABASE).write_bytes(b"\xff" * 8192)
    checks = []
    with pytest.raises(ExportFailed, match="MDB_INVALID"):
        await Exporter(str(tmp_path), str(tmp_path), MAP_BYTES, lambda: checks.append(1)).hash()
    assert checks == [1]


async def test_errors(tmp_path):
    made, _ = service(Exports(tmp_path, problem="no space left"))
    call, unary = begin(made), Call()
    await call.over.wait()
    assert call.ended == (Status.INTERNAL, "kvstore: snapshot: no space left")
    made.hash(unary, b"")
    await unary.over.wait()
    assert unary.ended == (Status.INTERNAL, "kvstore: hash: no space left")
    made._exports = None  # nobody expects it
    call = begin(made)
    await call.over.wait()
    assert call.ended[0] == Status.INTERNAL


async def test_export(tmp_path, monkeypatch):
    """By a process that ignores modules in the working directory. No file is left, whether it succeeds, fails or is
    cancelled."""
    (tmp_path / "kvstore").mkdir()
    (tmp_path / "kvstore" / "__init__.py").write_text("raise SystemExit('not this one')")
    monkeypatch.chdir(tmp_path)
    database, spools = tmp_path / "db", tmp_path / "snap"
    spools.mkdir()
    replica = Replica(database)
    for number in range(100):
        replica.put(b"k%d" % number, bytes(30_000))
    replica.machine.flush()
    exporter = Exporter(str(database), str(spools), MAP_BYTES, pytest.fail)
    made, machine = service(exporter)
    call, unary = begin(made), Call()
    await call.over.wait()
    *chunks, last = (SnapshotResponse.FromString(message).blob for message in call.sent)
    assert hashlib.sha256(b"".join(chunks)).digest() == last and len(chunks) > 2 * BLOCK_BYTES // CHUNK_BYTES
    made.hash(unary, b"")
    await unary.over.wait()
    found = HashResponse.FromString(unary.sent[0])
    assert found.hash > 0 and found.header.revision == machine.revision

    cancelled = exporter.snapshot()
    task = asyncio.create_task(cancelled.make())
    await cancelled.size()
    task.cancel()
    await asyncio.wait((task,))
    cancelled.close()
    replica.machine.database.release_dead_readers()
    readers = replica.machine.storage.reader.env.readers().split("\n")[1:]
    assert {line.split()[0] for line in readers if line} <= {str(os.getpid())}
    exporter.map_bytes = -1
    call = begin(made)
    await call.over.wait()
    assert call.ended[0] == Status.INTERNAL
    assert os.listdir(spools) == []
    replica.machine.abandon()
