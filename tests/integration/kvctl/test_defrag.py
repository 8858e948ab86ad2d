"""kvctl defrag against real members."""

import itertools
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.http import metric
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for


def defrag(member, *flags):
    command = [sys.executable, "-m", "kvstore.cli", f"--endpoints={member.endpoint}", "defrag", *flags]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def file_bytes(member):
    return Path(member.data_dir, "member/db/state.mdb").stat().st_size


@pytest.mark.deep
def test_files_shrink_while_a_client_writes():
    with running_cluster(size=3) as cluster, ThreadPoolExecutor(1) as pool:
        calls = cluster.members[0].calls
        for number in range(100):
            calls.put(b"large", b"%d" % number * 50_000)
        calls.compact(calls.put(b"large", b"last").header.revision)
        cluster.wait_equal()
        defragmentation, expected_values = (
            pool.submit(defrag, cluster.members[0], "--cluster"),
            {b"large": b"last"},
        )
        for number in itertools.takewhile(lambda _: not defragmentation.done(), range(2_000)):
            expected_values[b"%06d" % number] = b"x"
            calls.put(b"%06d" % number, b"x")
        assert (defragmentation.result().returncode, defragmentation.result().stderr) == (0, "")
        cluster.wait_equal()
        for member in cluster.members:
            assert file_bytes(member) < 3 << 20  # the overwritten values took 9 MiB
            assert metric(member.endpoint, "etcd_disk_backend_defrag_duration_seconds_count") == 1
            assert metric(member.endpoint, "etcd_disk_defrag_inflight") == 0
            member.kill()
        cluster.revive()
        assert {kv.key: kv.value for kv in cluster.members[0].calls.range_all().kvs} == expected_values


@pytest.mark.slow
def test_member_that_is_killed_during_a_defragmentation_loses_nothing():
    with running_cluster(size=1) as cluster, ThreadPoolExecutor(1) as pool:
        [member] = cluster.members
        for number in range(100):
            member.calls.put(b"%d" % number, bytes(100_000))
        defragmentation = pool.submit(defrag, member)
        wait_for(lambda: member.has_logged("defragmenting the database"), "the start of the copy")
        revision = member.calls.put(b"during", b"the copy").header.revision
        member.kill()
        defragmentation.result()
        cluster.revive()
        response = member.calls.range(b"\0", range_end=b"\0", count_only=True)
        assert (response.count, response.header.revision) == (101, revision)
        assert defrag(member).returncode == 0
