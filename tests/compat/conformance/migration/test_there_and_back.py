"""A cluster of etcd becomes kvstore, and etcd again, while programs write and watch, and something dies at any moment:
docs/how-to/from-etcd.md both ways.

DEPTH=100 tries a hundred. The number of each is in its name, and decides what dies, and when. MEGABYTES=1000 has them
carry so much data, in values of 10 kB. Each prints how long writes paused, in s (pytest -s).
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
MIGRATE_S = 2.0 + 0.09 * MEGABYTES  # about as long as it takes
MIGRATE_LIMIT_S = 60.0 + 3 * MIGRATE_S
TRIES = 5
CHECK_S = 10 + 0.2 * MEGABYTES  # about as long as both ways take


def succeed(cluster, ours, load, random):
    """Has the members of kvstore take the places of etcd's. Returns what has died."""
    dies, place = random.choice(("nothing", "etcd", "kvstore", "machine")), random.randrange(3)
    moment = random.randrange(3)
    etcd, kvstore = cluster.members[place], ours.members[place]

    def next_moment():
        nonlocal moment
        if not moment and dies in ("etcd", "machine"):
            etcd.kill()
        if not moment and dies in ("kvstore", "machine"):
            kvstore.kill()
        if not moment and dies == "kvstore":
            kvstore.start()
        moment -= 1
        if len(cluster.running) != 1:  # it serves nobody
            load.wait_for_writes()

    next_moment()
    kill_etcd(cluster, next_moment)
    if dies == "machine":
        kvstore.start()
    ours.wait_ready()
    return dies


def migrated(cluster, folder, stack, random):
    """Returns members of etcd to which kvstore's lead, and what has died."""
    back = restore_into_etcd(cluster, folder / "0", stack)
    kvctl = Process("kvctl", "", cutover_command(cluster, back, folder), folder / "migrate.log")
    stack.callback(kvctl.close)
    kvctl.start()
    with contextlib.suppress(subprocess.TimeoutExpired):
        kvctl.wait_exit(random.uniform(0, MIGRATE_S))
    dies, place = random.choice(("nothing", "kvctl", "kvstore", "etcd", "machine")), random.randrange(3)
    own = {"kvctl": kvctl, "kvstore": cluster.members[place], "etcd": back.members[place]}
    for name in {"nothing": (), "machine": ("kvstore", "etcd")}.get(dies, (dies,)):
        own[name].kill()
    if dies in own:
        own[dies].start()
    for number in range(1, TRIES):
        if not kvctl.wait_exit(MIGRATE_LIMIT_S):
            return back, dies
        if "the cutover is complete" in kvctl.log_tail(300):
            return back, dies
        if "new snapshot" in kvctl.log_tail(300):  # a lease of two seconds does not outlive kvctl by much
            back = restore_into_etcd(cluster, folder / f"{number}", stack)
            kvctl.command = cutover_command(cluster, back, folder)
        kvctl.start()
    raise AssertionError(f"{dies} has died: {kvctl.log_tail()}")


def settle(cluster, ours):
    """One after another, etcd's members take the places of kvstore's, which lead to them."""
    places = dict(zip([member.name for member in cluster.members], ours.members, strict=True))
    for member in leader_last(cluster):
        if member is cluster.leader():
            successor = next(one for one in cluster.members if one is not member)
            at = f"--endpoints={member.endpoint}"
            output_of(ETCDCTL, at, "move-leader", f"{successor.status().header.member_id:x}")
        member.close()
        places[member.name].close()
        member.endpoint = places[member.name].endpoint
        for flag in ("listen-client-urls", "advertise-client-urls"):
            member.set_flag(flag, f"http://{member.endpoint}")
        member.serve()


@pytest.mark.deep
@pytest.mark.parametrize("number", range(scaled(1)))
def test_there_and_back(number, tmp_path):
    random, told = Random(number), {"number": number}
    with running_cluster(ETCD, size=3) as cluster, contextlib.ExitStack() as stack:
        cluster.leader().calls.put_all(
            (b"ballast/%d" % n, random.randbytes(10_000)) for n in range(MEGABYTES * 100)
        )
        # Snapshots that etcd 3.5.0 to 3.5.2 save while clients write may lack a write.
        ours = stack.enter_context(running_successors(cluster))
        load = CounterLoad(cluster.endpoints, stack)
        flags = f"--for={CHECK_S:.0f}s", "--rate=100"
        # The default etcd, 3.5.1, answers progress requests incorrectly (tests/system/chaos/known_bugs.py).
        with checking_guarantees(cluster.endpoints, *flags, requests_progress=ETCD != "etcd") as found:
            load.take_longest_pause()
            told["to kvstore"] = succeed(cluster, ours, load, random)
            told["pause to kvstore"] = load.take_longest_pause()
            back, told["to etcd"] = migrated(ours, tmp_path, stack, random)
            load.wait_for_writes()
            for member in (*back.members, *ours.members):
                if not member.is_running:
                    member.start()
            back.wait_ready()
            told["pause to etcd"] = load.take_longest_pause()
            settle(back, ours)
            load.wait_for_writes()
            told["pause to the usual addresses"] = load.take_longest_pause()
        assert found.status == 0, found.output
        load.check()
        assert len(back.hashes()) == 1
    print(json.dumps(told))
