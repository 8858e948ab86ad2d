"""Snapshots for clients: contents, slow clients, limits, and clean-up."""

import asyncio
import hashlib
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from kvstore.member.api.services import snapshot as module
from kvstore.member.api.services.snapshot import CHUNK_BYTES, STREAMS_MAX, SnapshotService, SnapshotStream
from kvstore.member.settings.config import load
from kvstore.member.snapshot.exporter import Exporter, ExportFailed
from kvstore.member.snapshot.spool import BLOCK_BYTES, NUMBER, SpoolWriter
from kvstore.member.state.storage.backend import DATABASE
from kvstore.pb.etcdserverpb_pb2 import HashResponse, SnapshotResponse
from kvstore.rpc import Status
from kvstore.shared.scheduler import Scheduler
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ServiceHarness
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
        self.finished = asyncio.Event()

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
        self.finished.set()


class FakeExporter(Exporter):
    """A fake exporter that waits for `allowed`, and then writes `content` or fails with `problem`."""

    def __init__(self, folder, content=b"", problem=""):
        super().__init__(str(folder), str(folder), MAP_BYTES, on_unreadable=pytest.fail)
        self.content = content
        self.problem = problem
        self.allowed = asyncio.Event()
        self.allowed.set()
        self.running = self.most_running = self.completed = 0

    @asynccontextmanager
    async def process(self, kind, *, stdin):
        self.running += 1
        self.most_running = max(self.most_running, self.running)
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
            self.completed += 1
        finally:
            self.running -= 1


def service(exports, reply=None):
    released, flush_requests = [], []
    machine = SimpleNamespace(
        applied_index=7,
        durable_index=7,
        released=released,
        flush_requests=flush_requests,
        database=SimpleNamespace(release_dead_readers=lambda: released.append(1)),
        flushes=SimpleNamespace(store_soon=lambda: flush_requests.append(1)),
    )
    machine.scheduler = Scheduler(asyncio.get_running_loop().call_soon)
    return SnapshotService(
        SimpleNamespace(config=load([], {}), machine=machine, reply=reply), exports
    ), machine


def begin(snapshots, *, reads=True):
    call = Call(reads=reads)
    call.handler = SnapshotStream(snapshots, call)
    call.handler.message(b"")
    call.handler.half_closed()
    return call


@pytest.mark.parametrize("size", [1, CHUNK_BYTES, BLOCK_BYTES, 3 * BLOCK_BYTES + 5])
async def test_chunks_and_digest(tmp_path, size):
    content = os.urandom(size)
    call = begin(service(FakeExporter(tmp_path, content))[0])
    await call.finished.wait()
    *chunks, last = map(SnapshotResponse.FromString, call.sent)
    assert b"".join(chunk.blob for chunk in chunks) == content
    assert (last.blob, last.remaining_bytes) == (hashlib.sha256(content).digest(), 0)
    remaining_bytes = size
    for chunk in chunks:
        remaining_bytes -= len(chunk.blob)
        assert chunk.remaining_bytes == remaining_bytes
        assert len(chunk.blob) == CHUNK_BYTES or not remaining_bytes
    assert call.ended == (0, "")


async def test_slow_client_is_served_and_a_stalled_one_is_dropped(tmp_path, monkeypatch):
    snapshots, _ = service(FakeExporter(tmp_path, bytes(4 * BLOCK_BYTES)))
    slow = begin(snapshots, reads=False)
    for block in range(1, 5):
        await until(lambda block=block: len(slow.sent) >= block * BLOCK_BYTES // CHUNK_BYTES)
        slow.take()
    await slow.finished.wait()
    assert slow.most_buffered < BLOCK_BYTES + 32 * 64
    monkeypatch.setattr(module, "STALL_S", 0.01)
    stalled = begin(snapshots, reads=False)
    await stalled.finished.wait()
    assert stalled.ended[0] == Status.DEADLINE_EXCEEDED
    await until(lambda: not snapshots.tasks)


async def test_the_stream_yields_after_each_block(tmp_path):
    """The stream yields to the event loop even if flow control never makes it wait."""
    call = begin(service(FakeExporter(tmp_path, bytes(4 * BLOCK_BYTES)))[0], reads=False)
    call.count_buffered = False
    most_per_iteration = before = 0
    while not call.finished.is_set():
        await asyncio.sleep(0)
        most_per_iteration, before = max(most_per_iteration, len(call.sent) - before), len(call.sent)
    assert most_per_iteration <= BLOCK_BYTES // CHUNK_BYTES + 1  # the digest follows the last block


async def test_snapshot_waits_until_applied_entries_are_stored(tmp_path):
    exports = FakeExporter(tmp_path, b"x")
    snapshots, machine = service(exports)
    machine.applied_index = 9
    call = begin(snapshots)
    await until(lambda: len(machine.flush_requests) > 3)
    assert exports.completed == 0
    # Entries applied after the request need not be stored.
    machine.applied_index, machine.durable_index = 100, 9
    await call.finished.wait()
    assert call.ended == (0, "")


async def test_one_export_at_a_time_and_limited_clients(tmp_path):
    exports = FakeExporter(tmp_path, b"x")
    exports.allowed.clear()
    snapshots, machine = service(exports)
    calls = [begin(snapshots) for _ in range(STREAMS_MAX)]
    assert begin(snapshots).ended == (Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    await until(lambda: exports.running == 1)
    calls[0].handler.cancelled()
    exports.allowed.set()
    for call in calls[1:]:
        await call.finished.wait()
    assert (exports.most_running, exports.completed, calls[0].sent) == (1, STREAMS_MAX - 1, [])
    await until(lambda: not snapshots.tasks)
    assert len(machine.released) == STREAMS_MAX
    assert begin(snapshots).ended is None


@pytest.mark.slow
async def test_full_disk_of_the_member(tmp_path):
    replica = Replica(str(tmp_path))
    replica.machine.flush()
    exporter = Exporter(str(tmp_path), "/data/member/snap", MAP_BYTES, pytest.fail)
    message = "No space left on device on the member's machine, in /data/member/snap"
    with open("/dev/full", "wb") as spool, pytest.raises(ExportFailed, match=message):  # noqa: ASYNC230
        async with exporter.process("snapshot", stdin=spool.fileno()) as output:
            await output.readexactly(1 << 20)


async def test_corrupt_database_triggers_a_verification(tmp_path):
    (tmp_path / DATABASE).write_bytes(b"\xff" * 8192)
    checks = []
    with pytest.raises(ExportFailed, match="MDB_INVALID"):
        await Exporter(str(tmp_path), str(tmp_path), MAP_BYTES, lambda: checks.append(1)).hash()
    assert checks == [1]


async def test_errors(tmp_path):
    snapshots, _ = service(FakeExporter(tmp_path, problem="no space left"))
    call, unary = begin(snapshots), Call()
    await call.finished.wait()
    assert call.ended == (Status.INTERNAL, "kvstore: snapshot: no space left")
    snapshots.hash(unary, b"")
    await unary.finished.wait()
    assert unary.ended == (Status.INTERNAL, "kvstore: hash: no space left")
    snapshots._exporter = None  # provokes an unexpected exception
    call = begin(snapshots)
    await call.finished.wait()
    assert call.ended[0] == Status.INTERNAL


@pytest.mark.slow
async def test_export(tmp_path, monkeypatch):
    """The export process ignores modules in the working directory, and leaves no file behind, whether it succeeds,
    fails or is cancelled."""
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
    snapshots, _ = service(exporter, ServiceHarness(replica).context.reply)
    call, unary = begin(snapshots), Call()
    await call.finished.wait()
    *chunks, last = (SnapshotResponse.FromString(message).blob for message in call.sent)
    assert hashlib.sha256(b"".join(chunks)).digest() == last and len(chunks) > 2 * BLOCK_BYTES // CHUNK_BYTES
    snapshots.hash(unary, b"")
    await unary.finished.wait()
    response = HashResponse.FromString(unary.sent[0])
    assert response.hash > 0 and response.header.revision == replica.machine.revision

    cancelled_export = exporter.snapshot()
    task = asyncio.create_task(cancelled_export.make())
    await cancelled_export.size()
    task.cancel()
    await asyncio.wait((task,))
    cancelled_export.close()
    replica.machine.database.release_dead_readers()
    readers = replica.machine.storage.reader.env.readers().split("\n")[1:]
    assert {line.split()[0] for line in readers if line} <= {str(os.getpid())}
    exporter.map_bytes = -1
    call = begin(snapshots)
    await call.finished.wait()
    assert call.ended[0] == Status.INTERNAL
    assert os.listdir(spools) == []
    replica.machine.abandon()
