"""Measures how long writes pause when kvstore replaces a running etcd, for docs/reference/etcd-migration.md.

    TEST_SERVERS=/path/of/etcd python -m tests.compat.conformance.migration.pause 10 100 1000

One client increments a counter throughout. The pause is the longest time between two acknowledged increments.
The comparison is the step in which a kvstore member checks its copy against etcd's database.
"""

import argparse
import contextlib
import re
import statistics
from random import Random

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.cutover import ETCD, CounterLoad
from tests.support.successors import CATCH_UP_TIMEOUT_S, leader_last, running_successors
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

TOOK_OVER = "took over the data of etcd"
KEYS_PER_TRANSACTION = 100


def measure(megabytes, value_bytes, size):
    """Returns the pause and the longest comparison in seconds, and whether a member copied the database again."""
    random = Random(1)
    flags = [f"--quota-backend-bytes={8 << 30}"]
    with running_cluster(ETCD, size=size, flags=flags) as cluster, contextlib.ExitStack() as stack:
        calls = cluster.leader().calls
        for first in range(0, megabytes * 10**6 // value_bytes, KEYS_PER_TRANSACTION):
            puts = [
                {"request_put": {"key": b"ballast/%09d" % number, "value": random.randbytes(value_bytes)}}
                for number in range(first, first + KEYS_PER_TRANSACTION)
            ]
            calls("KV/Txn", pb.TxnRequest(success=puts), timeout_s=60.0)
        kvstore_cluster = stack.enter_context(running_successors(cluster))
        successors = dict(zip(cluster.members, kvstore_cluster.members, strict=True))
        load = CounterLoad(cluster.endpoints, stack)
        load.wait_for_writes()
        load.take_longest_pause()
        members = leader_last(cluster)
        for group in (members[:1], members[1:]):
            for member in group:
                member.kill()
            for member in group:
                wait_for(
                    lambda member=member: successors[member].has_logged(TOOK_OVER),
                    TOOK_OVER,
                    CATCH_UP_TIMEOUT_S,
                )
            load.wait_for_writes()
        load.check()
        logs = "".join(member.log_path.read_text() for member in kvstore_cluster.members)
        comparison_s = max(map(float, re.findall(r"the copy equals etcd's database.*took\W+([\d.]+)s", logs)))
        return load.take_longest_pause(), comparison_s, "copying etcd's database again" in logs


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("megabytes", type=int, nargs="+", help="total size of the values")
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    print("| Data | Pause: median, maximum | Comparison: median | Runs that copied again |")
    for megabytes in options.megabytes:
        runs = [measure(megabytes, options.value_bytes, options.members) for _ in range(options.runs)]
        pauses, comparison_s, copied_again = zip(*runs, strict=True)
        print(
            f"| {megabytes} MB | {statistics.median(pauses):.2f} s, {max(pauses):.2f} s "
            f"| {statistics.median(comparison_s):.2f} s | {sum(copied_again)} of {len(runs)} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
