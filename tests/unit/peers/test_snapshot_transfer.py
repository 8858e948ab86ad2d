"""Transfers snapshots over loopback. A transfer leaves either a complete, durable file or no file."""

import asyncio
import contextlib
import errno
import os
import zlib
from pathlib import Path

import pytest

from kvstore.member.peers.protocol import (
    SNAPSHOT_CHUNK,
    SNAPSHOT_RESULT,
    FrameParser,
    encode_frame,
    encode_hello,
    encode_snapshot_begin,
    encode_snapshot_end,
    encode_welcome,
)
from kvstore.member.peers.snapshot_transfer import SnapshotFailed
from kvstore.member.wal.disk import RealDisk
from kvstore.pb.internal_pb2 import PeerWelcome
from tests.support.fixtures.peers import fake_peer, hello, running
from tests.support.fixtures.snapshot_transfer import HELLO, MESSAGE, Receiver, connector, sender, snapshot
from tools.launcher.waiting import until


@pytest.fixture
async def receiver(tmp_path):
    new_receiver = Receiver(tmp_path / "receiving")
    async with running(new_receiver.member):
        yield new_receiver
        await new_receiver.transfers.close()


@pytest.mark.parametrize("size", [0, 1, 256 << 10, (256 << 10) + 1, 30 << 20])
async def test_transfer(receiver, tmp_path, size):
    path = snapshot(tmp_path, size)
    await sender(tmp_path).send(connector(receiver.url), HELLO, MESSAGE, str(path))
    ((from_id, message, received_path),) = receiver.arrived
    assert (from_id, message) == (1, MESSAGE)
    assert received_path == str(receiver.directory / f"{1000:016x}-{4:016x}.snapshot")
    assert Path(received_path).read_bytes() == path.read_bytes()
    assert os.listdir(receiver.directory) == [os.path.basename(received_path)]


@pytest.mark.parametrize("broken", ["write", "fsync"])
async def test_disk_error_of_the_receiver_is_reported_to_the_sender(receiver, tmp_path, broken, monkeypatch):
    def fail(*arguments, **options):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(receiver.transfers.disk, broken, fail)
    path = snapshot(tmp_path, 12 << 20)
    with pytest.raises(SnapshotFailed, match="No space left"):
        await sender(tmp_path).send(connector(receiver.url), HELLO, MESSAGE, str(path))
    assert not receiver.arrived
    assert not os.listdir(receiver.directory)


async def open_connection(receiver):
    reader, writer = await asyncio.open_connection(*receiver.member.sock.getsockname())
    writer.write(encode_hello(HELLO))
    await reader.readexactly(len(encode_welcome(PeerWelcome())))
    return reader, writer


async def send_frames(receiver, frames):
    """Sends raw frames. Returns the text of the receiver's result frame, or "" if the connection ends without one."""
    reader, writer = await open_connection(receiver)
    writer.write(b"".join(frames))
    parser, results = FrameParser(), []
    with contextlib.suppress(ConnectionError):
        while not results and (data := await asyncio.wait_for(reader.read(1 << 16), 5)):
            results += [frame.body.decode() for frame in parser.feed(data) if frame.kind == SNAPSHOT_RESULT]
    writer.close()
    return results[0] if results else ""


DATA = b"the data of a snapshot" * 100
BEGIN = encode_snapshot_begin(MESSAGE, len(DATA), 5)


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        ([BEGIN, encode_frame(SNAPSHOT_CHUNK, DATA), encode_snapshot_end(0)], "corrupted in transfer"),
        ([BEGIN, encode_frame(SNAPSHOT_CHUNK, DATA[1:]), encode_snapshot_end(zlib.crc32(DATA))], "corrupted"),
        ([BEGIN, encode_snapshot_end(zlib.crc32(b""))], "corrupted in transfer"),
        ([BEGIN, encode_frame(SNAPSHOT_CHUNK, DATA + b"more")], ""),
        ([BEGIN, BEGIN], ""),
        ([BEGIN, encode_snapshot_end(0), encode_frame(SNAPSHOT_CHUNK, DATA)], ""),
        ([BEGIN, encode_frame(99, b"")], ""),
        ([BEGIN, encode_frame(SNAPSHOT_CHUNK, bytes(1 << 20))], ""),
        ([encode_frame(SNAPSHOT_CHUNK, DATA)], ""),
    ],
)
async def test_damaged_transfer_leaves_no_file(receiver, frames, reason):
    result = await send_frames(receiver, frames)
    assert (reason in result) if reason else result == ""
    await receiver.transfers.close()
    assert not receiver.arrived
    assert not os.listdir(receiver.directory)


async def test_sender_without_progress_times_out(receiver):
    receiver.transfers.progress_timeout_s = 0.05
    assert await send_frames(receiver, [BEGIN, encode_frame(SNAPSHOT_CHUNK, b"x")]) == "no progress"
    assert not os.listdir(receiver.directory)


async def wait_for_disconnect(receiver):
    """Waits until the receiver has noticed that its connection is closed."""
    await until(lambda: not receiver.transfers.receiving)


async def test_transfer_resumes_after_a_broken_connection(receiver, tmp_path, monkeypatch):
    loop, connections, offsets = asyncio.get_running_loop(), [], []

    async def connect(hello):
        await wait_for_disconnect(receiver)
        connections.append(await connector(receiver.url)(hello))
        return connections[-1]

    def write_and_disconnect(handle, buffers, *, offset):
        RealDisk().write(handle, buffers, offset=offset)
        offsets.append(offset)
        # The first connection breaks at 6 MiB, and the second at 12 MiB.
        if offset >= len(connections) * 6 << 20 and len(connections) < 3:
            loop.call_soon_threadsafe(connections[-1].abort)

    monkeypatch.setattr(receiver.transfers.disk, "write", write_and_disconnect)
    path = snapshot(tmp_path, 30 << 20)
    await sender(tmp_path).send(connect, HELLO, MESSAGE, str(path))
    ((_, _, received_path),) = receiver.arrived
    assert Path(received_path).read_bytes() == path.read_bytes()
    assert len(connections) == 3
    assert offsets == sorted(set(offsets)), "nothing is sent twice"
    assert os.listdir(receiver.directory) == [os.path.basename(received_path)]


async def test_partial_file_is_not_used_for_another_snapshot(receiver, tmp_path):
    """Partial files are also deleted, at the latest when the receiver closes."""

    async def send_part():
        pattern = f"*-{receiver.transfers.count + 1}.snapshot.tmp"
        _, writer = await open_connection(receiver)
        writer.write(BEGIN + encode_frame(SNAPSHOT_CHUNK, b"x" * 500))
        await until(lambda: list(receiver.directory.glob(pattern)))
        return writer

    (await send_part()).close()
    await wait_for_disconnect(receiver)
    path = snapshot(tmp_path, len(DATA))
    await sender(tmp_path).send(connector(receiver.url), HELLO, MESSAGE, str(path))
    ((_, _, received_path),) = receiver.arrived
    assert Path(received_path).read_bytes() == path.read_bytes()
    writer = await send_part()
    await receiver.transfers.close()
    assert os.listdir(receiver.directory) == [os.path.basename(received_path)]
    writer.close()


async def test_rate_limit(receiver, tmp_path):
    path, slow_sender = snapshot(tmp_path, 2 << 20), sender(tmp_path)
    slow_sender.bytes_per_s = 8 << 20
    loop = asyncio.get_running_loop()
    started = loop.time()
    await slow_sender.send(connector(receiver.url), HELLO, MESSAGE, str(path))
    assert loop.time() - started >= (2 - 0.25) / 8  # all but the first chunk were delayed by the limit


async def test_one_snapshot_at_a_time_to_each_member(receiver, tmp_path):
    path, transfers = snapshot(tmp_path, 8 << 20), sender(tmp_path)
    async with asyncio.TaskGroup() as group:
        first = group.create_task(transfers.send(connector(receiver.url), HELLO, MESSAGE, str(path)))
        await asyncio.sleep(0)
        with pytest.raises(SnapshotFailed, match="another snapshot is being sent to 2"):
            await transfers.send(connector(receiver.url), HELLO, MESSAGE, str(path))
        await first
    await transfers.send(connector(receiver.url), HELLO, MESSAGE, str(path))
    assert len(receiver.arrived) == 2


@pytest.mark.slow
async def test_receiver_without_response_times_out(tmp_path):
    path = str(snapshot(tmp_path, 1000))
    async with fake_peer(PeerWelcome()) as unresponsive:
        with pytest.raises(SnapshotFailed, match="TimeoutError"):
            await sender(tmp_path, 0.05).send(connector(unresponsive.url), HELLO, MESSAGE, path)
    with pytest.raises(SnapshotFailed, match="ConnectionRefusedError"):
        await sender(tmp_path).send(connector(unresponsive.url), HELLO, MESSAGE, path)


async def test_refusal_is_reported(receiver, tmp_path):
    foreign_hello, path = hello(channel="snapshot", cluster_id=10), str(snapshot(tmp_path, 10))
    with pytest.raises(SnapshotFailed, match="cluster-mismatch"):
        await sender(tmp_path).send(connector(receiver.url), foreign_hello, MESSAGE, path)
