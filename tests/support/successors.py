"""Runs kvstore members that take over from running etcd members, as docs/how-to/from-etcd.md describes."""

import contextlib
import subprocess
from dataclasses import replace

from tools.launcher.cluster import Cluster
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

# The message that a member logs when it has caught up with etcd.
CAUGHT_UP = "caught up with etcd, which is still running: stop etcd, and this member takes its place"
CATCH_UP_TIMEOUT_S = 600.0  # enough for a gigabyte on a few cores


def with_server(server, member):
    """Returns an unstarted copy of the member that has the same flags but runs another server program."""
    command = [program_path(server), *member.command[1:]]
    return replace(member, command=command, log_path=member.log_path.with_suffix(f".{server}"), process=None)


@contextlib.contextmanager
def running_successors(cluster):
    """Yields kvstore members that have caught up with the etcd cluster, and kills them afterwards."""
    successors = Cluster([with_server("kvstore", member) for member in cluster.members])
    try:
        for member, successor in zip(cluster.members, successors.members, strict=True):
            save = [program_path("etcdctl"), "--endpoints", member.endpoint, "snapshot", "save"]
            subprocess.run([*save, f"{member.flag('data-dir')}/snapshot.db"], check=True, capture_output=True)
            successor.start()
        for successor in successors.members:
            wait_for(
                lambda successor=successor: successor.has_logged(CAUGHT_UP),
                "the member to catch up with etcd",
                CATCH_UP_TIMEOUT_S,
            )
        yield successors
    finally:
        for successor in successors.members:
            successor.close()


def kill_etcd(cluster, after_step):
    """Kills one follower and then the other members, and calls `after_step` after each of the two steps. The leader is
    not killed first, because etcd would need a second or two to elect a new leader."""
    members = leader_last(cluster)
    for group in (members[:1], members[1:]):
        for member in group:
            member.kill()
        after_step()


def leader_last(cluster):
    """Returns the members, with the leader at the end."""
    leader = cluster.leader()
    return [*(member for member in cluster.members if member is not leader), leader]
