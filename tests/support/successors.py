"""Members of kvstore that take the place of etcd's while these serve, as docs/how-to/from-etcd.md says."""

import contextlib
import subprocess
from dataclasses import replace

from tests.support.members import Cluster
from tests.support.programs import program_path
from tests.support.waiting import wait_for

CAUGHT_UP = "level with etcd, which still runs: stop it, and this member takes its place"
LEVEL_LIMIT_S = 600.0  # with a gigabyte on few cores


def started_by(server, member):
    """The other program with the same flags."""
    command = [program_path(server), *member.command[1:]]
    return replace(member, command=command, log_path=member.log_path.with_suffix(f".{server}"), process=None)


@contextlib.contextmanager
def following(cluster):
    """Yields members of kvstore that are level with etcd's. All end with the block."""
    successors = Cluster([started_by("kvstore", member) for member in cluster.members])
    try:
        for member, successor in zip(cluster.members, successors.members, strict=True):
            save = [program_path("etcdctl"), "--endpoints", member.endpoint, "snapshot", "save"]
            subprocess.run([*save, f"{member.flag('data-dir')}/snapshot.db"], check=True, capture_output=True)
            successor.start()
        for successor in successors.members:
            wait_for(
                lambda one=successor: one.has_logged(CAUGHT_UP),
                "a member that is level with etcd",
                LEVEL_LIMIT_S,
            )
        yield successors
    finally:
        for successor in successors.members:
            successor.end()


def end_etcd(cluster, between):
    """Ends a follower first, and then the others: without its leader, etcd needs a second or two for another one.
    between: called in between, and at the end."""
    members = leader_last(cluster)
    for group in (members[:1], members[1:]):
        for member in group:
            member.kill()
        between()


def leader_last(cluster):
    leader = cluster.leader()
    return [*(member for member in cluster.members if member is not leader), leader]
