"""Defragmentation shrinks the database file and never changes the state, whatever happens meanwhile."""

import asyncio
import os
import random
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore import errors
from kvstore.member.server.defragmenter import Defragmenter
from kvstore.member.state.storage import tables
from tests.unit.state.harness import Replica, hash_kv


class Member(Replica):
    """A state machine with a storage process and a defragmenter."""

    def __init__(self, folder):
        super().__init__(folder / "db", backend="lmdb")
        self.spool, self.failures, self.lock = folder / "snap", [], asyncio.Lock()
        self.spool.mkdir()
        self.defragmenter = Defragmenter(self.machine, str(self.spool), self.lock, self.failures.append)

    def defragment(self):
        """Starts a defragmentation. The returned future resolves to its error, or to None on success."""
        result = asyncio.get_running_loop().create_future()
        self.defragmenter.request(result.set_result)
        return result

    def settle(self):
        """Runs the state machine until compaction has finished and all changes are flushed."""
        while (
            self.machine.compactor.freed_revision < self.machine.compact_revision
            or not self.machine.storage.is_flushed
        ):
            self.machine.turn()
            self.machine.flush()

    def assert_usable(self):
        """Checks that no copy is left behind, and that a new write reaches the database."""
        assert (self.failures, os.listdir(self.spool)) == ([], [])
        self.put(b"afterwards")
        self.machine.flush()
        assert self.machine.storage.reader.latest(b"afterwards") is not None


@pytest.fixture
def member(tmp_path):
    member = Member(tmp_path)
    member.put(b"k", b"good value")
    member.settle()
    yield member
    member.machine.abandon()


def change(replicas, rng):
    """Applies the same random command to each replica."""
    key = rng.choice([b"k", b"long" * 130]) + b"%03d" % rng.randrange(200)
    value, kind = rng.randbytes(rng.choice([0, 100, 5_000])), rng.random()
    for replica in replicas:
        machine = replica.machine
        if kind < 0.8:
            replica.put(key, value, lease=int(kind < 0.2))
        elif kind < 0.97:
            replica.delete(key, key[:-1] + b"~" if kind > 0.95 else b"")
        elif machine.revision - 5 > machine.compact_revision:
            replica.compact(machine.revision - 5)
        machine.turn()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_state_equals_that_of_a_member_that_was_not_defragmented(member, tmp_path, seed):
    rng, reference = random.Random(seed), Replica(tmp_path / "twin")
    reference.put(b"k", b"good value")
    for replica in (member, reference):
        replica.grant(1)
    for _ in range(2):
        for _ in range(200):
            change((member, reference), rng)
        inode, result = os.stat(member.machine.database.path).st_ino, member.defragment()
        while not result.done():
            change((member, reference), rng)
            assert member.values() == reference.values()
            await asyncio.sleep(0.005)
        assert result.result() is None
        assert os.stat(member.machine.database.path).st_ino != inode
    assert not member.machine.database.is_unconfirmed_copy
    member.reopen(crash=True)  # verifies every record
    for replica in (member, reference):
        replica.machine.flush()
    assert hash_kv(member.machine) == hash_kv(reference.machine)
    assert len({tables.comparable_sums(each.machine.storage.reader) for each in (member, reference)}) == 1
    reference.machine.abandon()


@pytest.mark.slow
async def test_partly_empty_pages_are_packed(member):
    keys = [b"%06d" % number for number in range(6_000)]
    for key in keys:
        member.put(key, bytes(200))
    for key in keys[::2]:
        member.delete(key)
    member.compact(member.put(b"k"))
    member.settle()
    bytes_in_use = member.machine.space.stored_bytes
    assert await member.defragment() is None
    assert os.path.getsize(member.machine.database.path) < 0.7 * bytes_in_use
    assert member.machine.space.db_size == member.machine.space.db_size_in_use


async def test_every_concurrent_request_is_answered(member):
    first = [member.defragment(), member.defragment()]
    await asyncio.sleep(0)
    assert await asyncio.gather(*first, member.defragment()) == [None] * 3
    assert member.machine.meter.defragment_seconds.count == 2
    member.assert_usable()


async def test_full_disk_is_reported_before_anything_is_written(member, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=768, f_frsize=4096))
    assert (
        "needs 64 MiB of disk space for a copy, but only 3 MiB are free" in (await member.defragment()).text
    )
    member.assert_usable()


async def test_corrupt_database_is_reported_and_not_replaced(member):
    path, suspicions = Path(member.machine.database.path), []
    member.machine.database.on_suspicion.append(lambda: suspicions.append(True))
    corrupt = path.read_bytes().replace(b"good value", b"evil value")
    path.write_bytes(corrupt)
    assert "MDB_CORRUPTED" in (await member.defragment()).text
    assert (suspicions, path.read_bytes(), os.listdir(member.spool)) == ([True], corrupt, [])


@pytest.mark.parametrize("iterations", [0, 1, 2, 10])
async def test_shutdown_cancels_the_copy(member, iterations):
    result = member.defragment()
    for _ in range(iterations):
        await asyncio.sleep(0)
    await member.defragmenter.close()
    assert isinstance(result.result(), errors.Stopped)
    assert isinstance(await member.defragment(), errors.Stopped)
    member.assert_usable()


async def test_snapshot_that_is_being_installed_goes_first(member, tmp_path):
    leader = Replica(tmp_path / "leader")
    for number in range(3):
        leader.put(b"new", b"%d" % number)
    leader.machine.flush()
    leader.machine.database.snapshot_to(str(tmp_path / "snapshot"))
    leader.machine.abandon()
    async with member.lock:
        result = member.defragment()
        await asyncio.sleep(0)
        assert not member.machine.storage.is_suspended
        member.machine.switch_to(member.machine.database.open_snapshot(str(tmp_path / "snapshot")))()
    assert await result is None
    assert member.values() == {b"new": b"2"}
    assert member.machine.database.is_unconfirmed_copy
