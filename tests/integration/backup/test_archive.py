"""All members are killed at a random moment under load, and the cluster is restored from its archive alone."""

import asyncio
import contextlib
import os
import random
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from kvstore.backup.archive import Archive, NotArchived
from kvstore.backup.archive_verify import verify
from kvstore.backup.point_in_time import Moment
from kvstore.backup.restore import configuration, restore
from kvstore.client import Client, ClientError
from kvstore.member.replication.proposals import TIME_STEP_S
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, RangeResponse
from tests.integration.cluster.short_log import shorten_log
from tests.support.buckets import running_bucket_server
from tests.support.depth import scaled
from tests.support.http import fetch
from tests.unit.backup.round_trip import UNCHANGED
from tests.unit.state.harness import open_machine
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.waiting import until, wait_for

WRITERS = 4
TICK_S = 0.1


@dataclass
class Observations:
    """The requests and results that the clients observed. Times are Unix times."""

    acknowledged: dict[bytes, float] = field(default_factory=dict)
    """The time at which each key was acknowledged. No key is written twice."""
    sent: dict[bytes, float] = field(default_factory=dict)
    states: dict[int, dict[bytes, bytes]] = field(default_factory=dict)
    """Maps each revision that a client read to all keys and values at that revision."""
    requests: list[tuple[float, float]] = field(default_factory=list)
    """The start and end of every write request."""

    async def timed(self, request):
        started = time.time()
        try:
            await request
        finally:
            self.requests.append((started, time.time()))

    def writes_ended_at(self, moment):
        """Returns the time at which all writes that were sent before `moment` had ended. A write's timestamp is the
        time of its proposal. A restore to `moment` therefore includes a slow write that was proposed earlier, and with
        that write all newer writes that precede it in the log."""
        return max([moment, *(ended for started, ended in self.requests if started <= moment)])


async def write(endpoints, name, observed):
    """Writes new keys that are never deleted, and other keys that are deleted repeatedly."""
    number = 0
    async with Client(endpoints, timeout_s=5) as client:
        while True:
            key, number = b"w/%s/%d" % (name, number), number + 1
            observed.sent[key] = time.time()
            try:
                await observed.timed(client.put(key, b"%d" % number))
                observed.acknowledged[key] = time.time()
                if number % 5 == 0:
                    await observed.timed(client.put(b"x/%s" % name, b"%d" % number))
                if number % 15 == 0:
                    await observed.timed(client.delete(b"x/", prefix=True))
            except ClientError:
                await asyncio.sleep(0.02)


async def read(endpoints, observed):
    async with Client(endpoints) as client:
        while True:
            with contextlib.suppress(ClientError):
                response = await client.get("", prefix=True)
                observed.states[response.revision] = {kv.key: kv.value for kv in response.kvs}
            await asyncio.sleep(0.05)


def kill_all(members):
    """Kills the members and their child processes, like a power failure."""
    pids = []
    for member in members:
        pids += [member.process.pid, *children(member)]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    for member in members:
        member.wait_exit()


def restore_and_read(folder, archive, **moment):
    """Restores the archive into `folder` at a revision or time. Returns the restored revision and the keys and
    values."""
    config = configuration(
        name="default", data_dir=str(folder), initial_cluster="", token="", peer_urls="http://127.0.0.1:1"
    )
    restored = restore(Moment(archive, **moment), config, UNCHANGED)
    machine = open_machine(str(folder / "member" / "db"))
    try:
        reply = RangeResponse.FromString(machine.reads.range(RangeRequest(key=b"\0", range_end=b"\0"))[1])
        return restored.revision, {kv.key: kv.value for kv in reply.kvs}
    finally:
        machine.abandon()


async def load(cluster, archive, observed, seconds, *, changes_leader):
    """Writes for about `seconds`, kills all members under load, and returns the Unix time of the kill."""
    tasks = [asyncio.create_task(read(cluster.endpoints, observed))]
    for number in range(WRITERS):
        tasks.append(asyncio.create_task(write(cluster.endpoints, b"%d" % number, observed)))
    try:
        end = asyncio.get_running_loop().time() + seconds
        if changes_leader:
            await asyncio.sleep(seconds / 3)
            leader = await asyncio.to_thread(cluster.leader)
            leader.kill()
            await asyncio.sleep(0.1)
            leader.start()
            await asyncio.to_thread(cluster.wait_ready)
        count = len(observed.acknowledged)
        await until(lambda: len(observed.acknowledged) > count + 50, "further writes")
        revision = cluster.members[0].calls.range(b"any").header.revision
        await until(lambda: is_archived_up_to(archive, revision), "the current leader to archive its log")
        await asyncio.sleep(end - asyncio.get_running_loop().time())
        killed = time.time()
        kill_all(cluster.members)
        return killed
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def open_if_ready(archive):
    """Returns the result of archive.open(), or None if the archive has no base snapshot yet."""
    try:
        return archive.open()
    except NotArchived:
        return None


def is_archived_up_to(archive, revision):
    histories = [stored.history for stored in archive.open()[1].values()]
    return any(segment.revision >= revision for history in histories for segment in history.segments)


def put_into_segment(member, archive, key, value):
    """Puts a key after the first base snapshot, and waits until it is in an archived log segment.

    A new archiver continues a history only if a segment proves that the history matches the log."""
    wait_for(lambda: open_if_ready(archive), "a first base snapshot")
    revision = member.calls.put(key, value).header.revision

    def is_in_segment():
        (archived_history,) = archive.open()[1].values()
        return any(segment.revision == revision for segment in archived_history.history.segments)

    wait_for(is_in_segment, "a log segment with the put")


def run(folder, seed, restore_count):
    """Kills a cluster under load, and checks restores of the newest state, of `restore_count` random revisions, and of
    `restore_count` random times."""
    rng, observed = random.Random(seed), Observations()
    archive = Archive(f"file://{folder}/archive")
    flags = [*QUICK_ELECTIONS, "--archive-url", archive.url]
    with running_cluster(size=3, flags=flags, directory=folder) as cluster:
        wait_for(lambda: open_if_ready(archive), "a first base snapshot")
        killed = asyncio.run(
            load(cluster, archive, observed, rng.uniform(1.5, 5), changes_leader=bool(seed % 2))
        )
    histories, problems = verify(archive, lambda done, total: None)
    assert problems == []
    (span,) = histories[-1].history.spans()
    revision, newest = restore_and_read(folder / "newest", archive)
    missing = [at for key, at in observed.acknowledged.items() if key not in newest]
    first_missing = min(missing, default=killed)
    behind_s = killed - first_missing
    after_gap = [key for key in newest if observed.sent.get(key, 0) > first_missing]
    assert not after_gap, f"restored although an earlier write is missing: {after_gap[:3]}"
    first = span.base.revision
    for target_revision in rng.sample(
        [candidate for candidate in observed.states if first <= candidate <= revision], restore_count
    ):
        restored = restore_and_read(folder / f"revision-{target_revision}", archive, revision=target_revision)
        assert restored == (target_revision, observed.states[target_revision]), f"revision {target_revision}"
    for number in range(restore_count):
        at = rng.randint(span.base.time_ms, span.end.time_ms) / 1000
        state = restore_and_read(folder / f"time-{number}", archive, at_ms=round(at * 1000))[1]
        latest = observed.writes_ended_at(at + TIME_STEP_S) + TICK_S + 0.001
        too_new = [key for key in state if observed.sent.get(key, 0) > latest]
        assert not too_new, f"written after {at}: {too_new[:3]}"
        lost = [key for key, acked in observed.acknowledged.items() if acked < at and key not in state]
        assert not lost, f"written before {at}: {lost[:3]}"
    print(
        f"seed {seed}: {len(observed.acknowledged)} acknowledged, {len(missing)} of the last {behind_s:.2f} s missing, "
        f"{2 * restore_count} moments compared"
    )


@pytest.mark.slow
def test_restore_from_an_archive_in_an_s3_bucket(tmp_path):
    with running_bucket_server(tmp_path / "buckets") as url_of:
        archive = Archive(url_of("backup/kv"))
        with running_cluster(flags=["--archive-url", archive.url], directory=tmp_path) as cluster:
            (member,) = cluster.members
            member.calls.put(b"a", b"before")
            wait_for(lambda: is_archived(member))
            member.calls.put(b"a", os.urandom(1 << 20))
            member.calls.put(b"a", b"after")
            member.stop()
            assert member.has_logged("closed kvstore member")
        assert verify(archive, lambda done, total: None)[1] == []
        assert restore_and_read(tmp_path / "newest", archive) == (4, {b"a": b"after"})
        assert restore_and_read(tmp_path / "before", archive, revision=2) == (2, {b"a": b"before"})


@pytest.mark.deep
def test_an_outage_is_logged_once_and_caught_up_by_the_next_leader(tmp_path):
    """During the outage, all members retain their logs for longer than they would for an unreachable follower."""
    archive, folder = Archive(f"file://{tmp_path}/archive"), tmp_path / "archive"
    flags = [*QUICK_ELECTIONS, "--snapshot-count=50", "--archive-url", archive.url]
    with running_cluster(size=3, flags=flags, directory=tmp_path, prepare=shorten_log) as cluster:
        leader = cluster.leader()
        put_into_segment(leader, archive, b"a", b"before")
        folder.rename(tmp_path / "away")
        folder.write_text("in the way")
        for _ in range(20):  # exceeds the size of the first log segment
            leader.calls.put(b"large", bytes(1 << 20))
        leader.calls.put_all((b"k%d" % (number % 9), b"") for number in range(8_000))
        leader = cluster.leader()  # on a busy host, the leader may have changed
        wait_for(lambda: archive_warnings(leader), "the reason is logged")
        leader.calls.put(b"a", b"meanwhile")
        leader.kill()
        (problem,) = archive_warnings(leader)
        assert problem["error"].startswith(str(folder))
        folder.unlink()
        (tmp_path / "away").rename(folder)
        next_leader = cluster.leader()
        next_leader.calls.put(b"a", b"after")
        wait_for(lambda: is_archived(next_leader))
    (archived_history,) = archive.open()[1].values()
    assert len(archived_history.history.spans()) == 1, "the archive has a gap"
    assert restore_and_read(tmp_path / "newest", archive)[1][b"a"] == b"after"
    assert restore_and_read(tmp_path / "meanwhile", archive, revision=4_000)[1][b"a"] == b"before"


def is_archived(member):
    return "\nkvstore_archive_behind_seconds 0.0\n" in fetch(f"http://{member.endpoint}/metrics")[1]


@pytest.mark.slow
def test_an_archiving_process_that_was_killed_is_started_again(tmp_path):
    archive = Archive(f"file://{tmp_path}/archive")
    with running_cluster(flags=["--archive-url", archive.url], directory=tmp_path) as cluster:
        (member,) = cluster.members
        put_into_segment(member, archive, b"a", b"before")
        (pid,) = [
            pid for pid in children(member) if b"archive.process" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]
        os.kill(pid, signal.SIGKILL)
        member.calls.put(b"a", b"meanwhile")
        wait_for(lambda: archive_warnings(member))
        wait_for(lambda: is_archived(member))
        member.kill()
    assert restore_and_read(tmp_path / "newest", archive) == (3, {b"a": b"meanwhile"})
    assert len(archive.open()[1]) == 1


@pytest.mark.deep
def test_every_member_reports_whether_the_archive_is_up_to_date(tmp_path):
    flags = [*QUICK_ELECTIONS, "--archive-url", f"file://{tmp_path}/archive"]
    with running_cluster(size=3, flags=flags, directory=tmp_path) as cluster:
        leader = cluster.leader()
        leader.calls.put(b"a", b"1")
        wait_for(lambda: all(map(is_archived, cluster.members)))
        (tmp_path / "archive").rename(tmp_path / "away")
        leader.calls.put(b"a", b"2")
        wait_for(lambda: archive_warnings(cluster.leader()))
        assert not any(map(is_archived, cluster.members))
        (tmp_path / "away").rename(tmp_path / "archive")
        for base in (tmp_path / "archive").glob("*/*.base"):
            base.unlink()
        wait_for(lambda: [*(tmp_path / "archive").glob("*/*.base")], "a new base snapshot")
        wait_for(lambda: all(map(is_archived, cluster.members)))
    assert restore_and_read(tmp_path / "newest", Archive(f"file://{tmp_path}/archive"))[1] == {b"a": b"2"}


def children(member):
    pid = member.process.pid
    return map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())


def archive_warnings(member):
    """Returns the warnings about the archive that the member has logged."""
    return [line for line in member.log_lines() if line["level"] == "warn" and "archive" in line["msg"]]


def test_a_killed_cluster_is_restored_from_its_archive(tmp_path):
    run(tmp_path, 1, restore_count=3)


@pytest.mark.deep
@pytest.mark.timeout(3600)
def test_the_archive_has_no_gap_whenever_the_cluster_is_killed(tmp_path):
    for seed in range(scaled(17)):
        (tmp_path / str(seed)).mkdir()
        run(tmp_path / str(seed), seed, restore_count=2)
