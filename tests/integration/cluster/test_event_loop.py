"""A member does no blocking disk I/O on its event loop, because a busy disk could delay heartbeats for seconds."""

import contextlib
import re
import subprocess

import pytest

from tests.integration.cluster.short_log import put_until_trimmed, shorten_log
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import require_program
from tools.launcher.waiting import wait_for

BLOCKING_SYSCALLS = (
    "unlink,unlinkat,rename,renameat,renameat2,link,linkat,truncate,ftruncate,fallocate,"
    "sync,syncfs,fsync,fdatasync,sync_file_range,copy_file_range,sendfile"
)


@contextlib.contextmanager
def traced(member, path):
    """Writes the blocking calls of all threads to a file."""
    options = ["-fy", f"--output={path}", f"--trace={BLOCKING_SYSCALLS}", f"--attach={member.process.pid}"]
    with subprocess.Popen([require_program("strace"), *options], stderr=subprocess.PIPE) as tracer:
        tracer.stderr.readline()  # "attached"
        try:
            yield
        finally:
            # After SIGTERM, strace can wait forever to detach from a child that is exiting. It buffers no output.
            tracer.kill()


@pytest.mark.deep
def test_snapshots_do_not_block_event_loops(tmp_path):
    """The leader sends one snapshot to a follower, which installs it, and another to a client."""
    with running_cluster(size=3, flags=["--snapshot-count=50"], prepare=shorten_log) as cluster:
        leader = cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        follower.pause()
        put_until_trimmed(leader)
        files = {member: tmp_path / member.name for member in (leader, follower)}
        with traced(leader, files[leader]), traced(follower, files[follower]):
            follower.resume()
            wait_for(lambda: follower.has_logged("installed a snapshot"), "a snapshot")
            wait_for(lambda: "out-1.db" in files[leader].read_text(), "the leader deletes its copy")

            def is_confirmed():
                leader.calls.put(b"k")  # Members compare their data only after a write.
                return ".unconfirmed" in files[follower].read_text()

            wait_for(is_confirmed, "a comparison confirms the follower's copy", 60)
            backup = ["snapshot", "save", str(tmp_path / "backup")]
            assert run_kvctl(["--endpoints", leader.endpoint, *backup])[0] == 0
        for member, path in files.items():
            calls = re.findall(rf"^{member.process.pid} +(\w+\(.*)", path.read_text(), re.MULTILINE)
            # While the disk is fast, the event loop syncs small frames of the log itself (wal/writer.py).
            assert [call for call in calls if not re.match(r"fdatasync\(\d+<[^>]*\.wal>", call)] == []
