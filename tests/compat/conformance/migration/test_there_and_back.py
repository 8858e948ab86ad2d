"""Migrates a cluster from etcd to kvstore and back, as in docs/how-to/from-etcd.md, while clients write and watch and
processes are killed at random moments.

DEPTH=100 runs 100 cases. The number in a case's name seeds the choice of what is killed, and when. MEGABYTES=1000 adds
that much data, in values of 10 kB. Each case prints how many seconds writes paused (pytest -s).
"""

import contextlib
import json
import os
import subprocess
from random import Random

import pytest

from tests.support.depth import scaled
from tests.support.etcd.cutover import ETCD, ETCDCTL, CounterLoad, cutover_command, restore_into_etcd
from tests.support.etcd.snapshots import output_of
from tests.support.guarantees import checking_guarantees
from tests.support.successors import kill_etcd, leader_last, running_successors
from tools.launcher.cluster import running_cluster
from tools.launcher.process import Process

MEGABYTES = int(os.environ.get("MEGABYTES") or 0)
MIGRATE_S = 2.0 + 0.09 * MEGABYTES  # the approximate duration of `kvctl migrate`
MIGRATE_LIMIT_S = 60.0 + 3 * MIGRATE_S
TRIES = 5
CHECK_S = 10 + 0.2 * MEGABYTES  # the approximate duration of both migrations


def take_over(cluster, kvstore_cluster, load, random):
    """Replaces etcd's members with kvstore's, and kills a random victim meanwhile. Returns the kind of victim. The
    victim "machine" is the etcd member and the kvstore member of one host.
    """
    victim, index = random.choice(("nothing", "etcd", "kvstore", "machine")), random.randrange(3)
    steps_until_kill = random.randrange(3)
    etcd, kvstore = cluster.members[index], kvstore_cluster.members[index]

    def after_step():
        nonlocal steps_until_kill
        if not steps_until_kill and victim in ("etcd", "machine"):
            etcd.kill()
        if not steps_until_kill and victim in ("kvstore", "machine"):
            kvstore.kill()
        if not steps_until_kill and victim == "kvstore":
            kvstore.start()
        steps_until_kill -= 1
        if len(cluster.running) != 1:  # a single etcd member has no quorum
            load.wait_for_writes()

    after_step()
    kill_etcd(cluster, after_step)
    if victim == "machine":
        kvstore.start()
    kvstore_cluster.wait_ready()
    return victim


def migrate_to_etcd(cluster, folder, stack, random):
    """Cuts over to a new etcd cluster, and kills a random victim meanwhile. Returns the new cluster and the kind of
    victim. Afterward, kvstore forwards its clients to the new cluster."""
    new_etcd = restore_into_etcd(cluster, folder / "0", stack)
    kvctl = Process("kvctl", "", cutover_command(cluster, new_etcd, folder), folder / "migrate.log")
    stack.callback(kvctl.close)
    kvctl.start()
    with contextlib.suppress(subprocess.TimeoutExpired):
        kvctl.wait_exit(random.uniform(0, MIGRATE_S))
    victim, index = random.choice(("nothing", "kvctl", "kvstore", "etcd", "machine")), random.randrange(3)
    processes = {"kvctl": kvctl, "kvstore": cluster.members[index], "etcd": new_etcd.members[index]}
    for name in {"nothing": (), "machine": ("kvstore", "etcd")}.get(victim, (victim,)):
        processes[name].kill()
    if victim in processes:
        processes[victim].start()
    for number in range(1, TRIES):
        if not kvctl.wait_exit(MIGRATE_LIMIT_S):
            return new_etcd, victim
        if "the cutover is complete" in kvctl.log_tail(300):
            return new_etcd, victim
        if "new snapshot" in kvctl.log_tail(300):  # a lease with a TTL of 2 s can expire while kvctl is down
            new_etcd = restore_into_etcd(cluster, folder / f"{number}", stack)
            # The old state file belongs to the old target.
            kvctl.command = cutover_command(cluster, new_etcd, folder / f"{number}")
        kvctl.start()
    raise AssertionError(f"the cutover failed after killing {victim}: {kvctl.log_tail()}")


def move_to_original_addresses(cluster, kvstore_cluster):
    """Restarts etcd's members one at a time at the client addresses of the kvstore members that forward to them."""
    kvstore_members = dict(
        zip([member.name for member in cluster.members], kvstore_cluster.members, strict=True)
    )
    for member in leader_last(cluster):
        if member is cluster.leader():
            next_leader = next(other for other in cluster.members if other is not member)
            endpoint_flag = f"--endpoints={member.endpoint}"
            output_of(ETCDCTL, endpoint_flag, "move-leader", f"{next_leader.status().header.member_id:x}")
        member.close()
        kvstore_members[member.name].close()
        member.endpoint = kvstore_members[member.name].endpoint
        for flag in ("listen-client-urls", "advertise-client-urls"):
            member.set_flag(flag, f"http://{member.endpoint}")
        member.serve()


@pytest.mark.deep
@pytest.mark.parametrize("number", range(scaled(1)))
def test_there_and_back(number, tmp_path):
    random, report = Random(number), {"number": number}
    with running_cluster(ETCD, size=3) as cluster, contextlib.ExitStack() as stack:
        cluster.leader().calls.put_all(
            (b"ballast/%d" % n, random.randbytes(10_000)) for n in range(MEGABYTES * 100)
        )
        # The load starts after the successors, because they need a snapshot, and etcd 3.5.0 to 3.5.2 may omit a
        # concurrent write from a snapshot.
        kvstore_cluster = stack.enter_context(running_successors(cluster))
        load = CounterLoad(cluster.endpoints, stack)
        flags = f"--for={CHECK_S:.0f}s", "--rate=100"
        # The default etcd, 3.5.1, answers progress requests incorrectly (tests/system/chaos/known_bugs.py).
        with checking_guarantees(cluster.endpoints, *flags, requests_progress=ETCD != "etcd") as checker:
            load.take_longest_pause()
            report["to kvstore"] = take_over(cluster, kvstore_cluster, load, random)
            report["pause to kvstore"] = load.take_longest_pause()
            new_etcd, report["to etcd"] = migrate_to_etcd(kvstore_cluster, tmp_path, stack, random)
            load.wait_for_writes()
            for member in (*new_etcd.members, *kvstore_cluster.members):
                if not member.is_running:
                    member.start()
            new_etcd.wait_ready()
            report["pause to etcd"] = load.take_longest_pause()
            move_to_original_addresses(new_etcd, kvstore_cluster)
            load.wait_for_writes()
            report["pause to the usual addresses"] = load.take_longest_pause()
        assert checker.status == 0, checker.output
        load.check()
        assert len(new_etcd.hashes()) == 1
    print(json.dumps(report))
