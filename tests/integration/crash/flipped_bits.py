"""Flips bits in the files of real members, one at a time, while the other members serve clients.

There are three kinds of flips:
- database: in the database of a stopped member.
- log: in the write-ahead log of a stopped member. Half of these flips hit a field of the log format.
- snapshot: in the copy of the database that a member fetches from another member.

Every response must be correct, and the member must recover all data automatically. A member whose log is
corrupt may instead exit with the advice to replace the member, and the script follows that advice. In a cluster of one
member, the script undoes the flip instead.

  python -m tests.integration.crash.flipped_bits 1000 --clusters 4
  python -m tests.integration.crash.flipped_bits 100 --members 1 --kinds log

The exit status is 1 if there is a violation.
"""

import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from random import Random

import grpc

from kvstore.member.replication.repair import DIFFERENT, mark
from kvstore.member.wal.format import HEADER, PREAMBLE, frame_size
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.integration.crash.flipped_copies import flip
from tests.support.forked import preload, start_forked
from tests.support.programs import argument_parser
from tools.launcher.cluster import QUICK_ELECTIONS, running_cluster
from tools.launcher.waiting import POLL_INTERVAL_S, wait_for

VALUES = {b"k%03d" % number: b"value %d " % number * (number % 40 + 1) for number in range(150)}
VALUES |= {
    b"k" * size + b"%02d" % number: b"long %d" % number for size in (600, 1_000) for number in range(10)
}
KINDS = ("database", "log", "snapshot")
CORRUPT_LOG_MESSAGES = (
    ("write-ahead log is corrupt", "replace this member"),
    ("the data directory is an older copy", "add it again"),
)
"""The accepted pairs of an error and its advice, from a member that exits because its log is corrupt."""
LIMIT_S = 30.0


def fields_of_log(log):
    """Returns the offset of one byte in each field of a log segment (kvstore/member/wal/format.py), by field name.

    The fields are those of the preamble, of the first, middle and last frames and their records, and the zeros after
    the last frame."""
    offsets = {"magic": 3, "sequence": 15, "salt": 17, "CRC of the preamble": 21}
    at, frames = PREAMBLE.size, []
    while any(head := log[at : at + HEADER.size]) and len(head) == HEADER.size:
        frames.append(at)
        at += frame_size(HEADER.unpack(head)[1])
    for start in {frames[0], frames[len(frames) // 2], frames[-1]} if frames else ():
        # The chain field holds a checksum that links the frame to the previous frame.
        field_offsets = {"magic": 1, "length": 7, "number": 15, "chain": 17, "CRC": 21}
        offsets |= {
            f"{part} of the frame at {start}": start + offset for part, offset in field_offsets.items()
        }
        length, record = HEADER.unpack_from(log, start)[1], start + HEADER.size
        while record + 5 <= min(start + HEADER.size + length, len(log)):
            size = int.from_bytes(log[record + 1 : record + 5], "big")
            kind = f"of the record at {record}, type {log[record]}"
            offsets |= {
                f"type {kind}": record,
                f"length {kind}": record + 4,
                f"body {kind}": record + 5 + size // 2,
            }
            record += 5 + size
        if length % 8:
            offsets[f"padding of the frame at {start}"] = start + HEADER.size + length
    offsets |= {"zeros behind the last frame": at + 5, "last zero": len(log) - 1}
    # An earlier flip in a length field can put offsets beyond the end of the file.
    return {name: offset for name, offset in offsets.items() if offset < len(log)}


class FlipSearch:
    """Flips bits in the members of one cluster, and counts the outcomes."""

    def __init__(self, cluster, trigger_file, random):
        """`trigger_file` is the trigger file that flipped_copies.py reads from $FLIP."""
        self._cluster = cluster
        self._trigger_file = trigger_file
        self._random = random
        self.outcomes = Counter()
        self.longest_s = 0.0
        for key, value in VALUES.items():
            cluster.members[0].calls.put(key, value)

    def run(self, kind, number):
        """Flips one bit of the given kind in a random member, restarts that member, and records the outcome."""
        victim, *others = self._random.sample(self._cluster.members, len(self._cluster.members))
        other = others[0] if others else victim
        last_value = b"%d" % number
        for member in self._cluster.members:
            if not member.is_running:  # a corrupt copy can make LMDB read beyond the end of the file
                assert member.process.poll() == -signal.SIGBUS, f"{member.name} ended: {member.log_tail()}"
                print(f"{member.name} ended by SIGBUS, and is started again", flush=True)
                member.start()
        wait_for(
            lambda: all(member.is_voter() for member in self._cluster.members),
            "the last replacement to become a voter",
        )
        wait_for(lambda: _put(other, last_value), "a leader")
        # A single member is never killed, because it cannot tell a write torn by the kill from a flip in its last
        # entries.
        shut_down = self._random.choice([victim.kill, victim.stop]) if others else victim.stop
        shut_down()
        log_size = victim.log_path.stat().st_size
        restore_segment = getattr(self, f"_flip_{kind}")(victim)
        started = time.monotonic()
        outcome = self._start(victim, last_value)
        output = victim.log_path.read_text()[log_size:]
        repairs = output.count("replaced the damaged") + output.count("rebuilt from the log")
        if (
            kind == "log"
            and outcome == "ended"
            and any(all(map(output.__contains__, texts)) for texts in CORRUPT_LOG_MESSAGES)
        ):
            if other is victim:
                restore_segment()
            else:
                self._replace(victim, other, last_value)
            outcome = self._start(victim, last_value) + ", replaced"
        elif repairs > (kind == "snapshot"):  # fetching the snapshot counts as one repair
            outcome += ", mended"
        if self._trigger_file.exists():
            outcome = "no snapshot"
        self.outcomes[f"{kind}: {outcome}"] += 1
        if outcome.startswith("right"):
            self.longest_s = max(self.longest_s, time.monotonic() - started)
        else:
            print(f"{kind} {number}, after {shut_down.__name__}(): {outcome}\n{output[-2000:]}", flush=True)
            victim.close()  # replace the member, so that the search can continue
            self._replace(victim, other, last_value)
            assert self._start(victim, last_value) == "right", "the replacement did not receive all data"

    def _flip_database(self, victim):
        (database,) = victim.data_dir.rglob("state.mdb")
        flip(database, self._random.randrange(database.stat().st_size), self._random.randrange(8))

    def _flip_log(self, victim):
        """Flips a bit in a log segment, and returns a function that restores the segment."""
        path = self._random.choice(list(victim.data_dir.rglob("*.wal")))
        log = path.read_bytes()
        fields = list(fields_of_log(log).values())
        offset = self._random.choice(
            [self._random.choice(fields), self._random.randrange(len(log.rstrip(b"\0")))]
        )
        flip(path, offset, self._random.randrange(8))
        return lambda: path.write_bytes(log)

    def _flip_snapshot(self, victim):
        """Makes the victim fetch a copy of another member's database, and has a bit flipped in that copy."""
        (database,) = victim.data_dir.rglob("state.mdb")
        mark(str(database), DIFFERENT)
        self._trigger_file.touch()

    def _replace(self, victim, other, last_value):
        """Replaces the victim with a new member that has the same address and an empty data directory."""
        wait_for(lambda: _put(other, last_value), "a leader")
        members = other.calls("Cluster/MemberList", pb.MemberListRequest()).members
        (member_id,) = [member.ID for member in members if victim.peer_url in member.peerURLs]
        other.calls("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=member_id))
        other.calls("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=[victim.peer_url]))
        shutil.rmtree(victim.data_dir)
        if "existing" not in victim.command:
            victim.join(victim.flag("initial-cluster"))

    def _start(self, victim, last_value):
        """Starts the victim and checks its data. Returns "right", "wrong", "ended" (it exited) or "late" (timeout)."""
        victim.start()
        deadline = time.monotonic() + LIMIT_S
        while time.monotonic() < deadline:
            if not victim.is_running:
                return "ended"
            try:
                local_values = _read(victim, serializable=True)
                last_kvs = victim.calls.range(b"last", timeout_s=1.0).kvs
                linearizable_values = _read(victim)
            except grpc.RpcError:
                time.sleep(POLL_INTERVAL_S)
                continue
            is_right = (
                local_values.items() <= VALUES.items()
                and linearizable_values == VALUES
                and last_kvs[0].value == last_value
            )
            return "right" if is_right else "wrong"
        return "late"


def _put(member, last_value):
    """Writes `last` to the key "last". Returns the response, or None if the put failed."""
    try:
        return member.calls.put(b"last", last_value)
    except grpc.RpcError:  # no leader has been elected since the previous one was killed
        return None


def _read(member, **options):
    return {kv.key: kv.value for kv in member.calls.range(b"k", 1.0, range_end=b"l", **options).kvs}


def search(jobs, size, seed):
    """Runs flips in a new cluster, taking (kind, number) pairs from the end of the shared list `jobs` until it gets
    None.

    Returns the counts of the outcomes, and the longest recovery time in seconds."""
    with tempfile.TemporaryDirectory(prefix="kvstore-flip-") as name:
        trigger_file = Path(name, "flip")
        prepare = partial(
            start_forked, program="tests.integration.crash.flipped_copies", FLIP=str(trigger_file)
        )
        with running_cluster(size=size, prepare=prepare, flags=QUICK_ELECTIONS) as cluster:
            runner = FlipSearch(cluster, trigger_file, Random(seed))
            while job := jobs.pop():
                runner.run(*job)
                if not len(jobs) % 100:
                    print(f"{len(jobs)} bits left", flush=True)
            return runner.outcomes, runner.longest_s


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("count", type=int, nargs="?", default=30, help="bits of each kind (default: 30)")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--members", type=int, choices=(1, 3), default=3, help="members per cluster")
    parser.add_argument("--clusters", type=int, default=1, help="clusters to run in parallel")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    started, outcomes, longest_s = time.monotonic(), Counter(), 0.0
    jobs = [None] * options.clusters
    jobs += [(kind, number) for number in range(options.count) for kind in options.kinds]
    preload()
    with ThreadPoolExecutor(options.clusters) as pool:
        seeds = [f"{options.seed} {number}" for number in range(options.clusters)]
        searches = [pool.submit(search, jobs, options.members, seed) for seed in seeds]
        # On a signal, drop the remaining jobs and report the results so far.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: jobs.__delitem__(slice(options.clusters, None)))
        wait(searches)
        for future in searches:
            if problem := future.exception():
                traceback.print_exception(problem)
                outcomes["a search failed"] += 1
                continue
            cluster_outcomes, took_s = future.result()
            outcomes += cluster_outcomes
            longest_s = max(longest_s, took_s)
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:6} {outcome}")
    print(
        f"{outcomes.total()} bits in {time.monotonic() - started:.0f} s; recovered within {longest_s:.1f} s"
    )
    return int(any(": right" not in outcome for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
