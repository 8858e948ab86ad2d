"""A store of gigabytes, from etcd's format and back: python -m benchmarks.cases.migrate_large --gigabytes 1

Makes a snapshot, restores it into a cluster of ours, saves it again while a client writes, and restores that into an
etcd. Prints how long each step took, and the most memory it held: all of it, and without what is mapped from files
(LMDB's and bbolt's pages, which the kernel may take back at any time). Ends with status 1 if a member does not hold the
same keys, then and now.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import random
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from benchmarks.cases.memory import Memory, descendants, memory_of
from benchmarks.reports.figures import percentile
from kvstore.etcd_db import schema
from kvstore.etcd_db.writer import write_database
from kvstore.pb.mvccpb_pb2 import KeyValue
from tests.support.etcd.snapshots import RESTORE_FLAGS
from tests.support.members import running_cluster
from tests.support.programs import KVCTL, clean_environment, program_path

VALUE_BYTES = 256
RECORD_BYTES = 17 + 16 + VALUE_BYTES + 40  # in the file, about
PREFIX, PREFIX_END = b"services/", b"services0"
PAGE_KEYS = 10_000
LOOK_S = 0.05
LIMIT_S = 600.0  # etcd reads all of it before it serves


def make(path, gigabytes):
    """Returns the number of keys, of which every second one is written twice. They come in no order, as they would:
    that is what costs most to restore."""
    keys = int(gigabytes * (1 << 30) / RECORD_BYTES) * 2 // 3
    noise = random.Random(1).randbytes(1 << 20)

    def content():
        for revision, number in enumerate((*range(keys), *range(0, keys, 2)), 2):
            start = revision * 7919 % (len(noise) - VALUE_BYTES)
            kv = KeyValue(
                key=PREFIX + b"%012d/instance" % (number * 2654435761 % 10**12),
                create_revision=number + 2,
                mod_revision=revision,
                version=1 if revision == number + 2 else 2,
                value=noise[start : start + VALUE_BYTES],
            )
            yield schema.encode_revision(revision, 0), kv.SerializeToString()

    auth = [(schema.AUTH_ENABLED, b"\0"), (schema.AUTH_REVISION, schema.U64.pack(1))]
    empty = ((name, ()) for name in (schema.LEASE, schema.META))
    buckets = [
        (schema.AUTH, auth),
        (schema.AUTH_ROLES, ()),
        (schema.AUTH_USERS, ()),
        (schema.KEY, content()),
        *empty,
    ]
    with path.open("w+b") as file:
        write_database(file, buckets)
        file.seek(0)
        digest = hashlib.file_digest(file, "sha256").digest()
        file.write(digest)
    return keys


def tell(what, started, more=""):
    print(f"{what:<40} {time.monotonic() - started:7.1f} s  {more}", flush=True)


def step(what, *command, of=None):
    """Runs a program, and tells of it. of: whose newest process is measured in place of the program."""
    started, most = time.monotonic(), Memory(0.0, 0.0)
    process = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=clean_environment()
    )
    while process.poll() is None:
        with contextlib.suppress(OSError):  # it has just ended
            pid = process.pid if of is None else max(descendants(of.process.pid))
            most = Memory(*map(max, most, memory_of(pid)))
        time.sleep(LOOK_S)
    tell(what, started, f"{most.resident:5.0f} MiB, {most.anonymous:4.0f} of its own")
    if process.returncode:
        sys.exit(f"{what} ended with {process.returncode}: {process.communicate()[1]}")


@contextlib.contextmanager
def serving(server, snapshot, folder, size):
    """A cluster whose members are each restored from the file."""
    folder.mkdir()
    program = (*KVCTL, "snapshot", "restore", "--bump-revision=0")
    if server == "etcd":
        program = program_path("etcdutl"), "snapshot", "restore"
    started = 0.0

    def prepare(member):
        nonlocal started
        flags = [f"--{name}={member.flag(name)}" for name in RESTORE_FLAGS]
        step(f"restored for {server}'s {member.name}", *program, str(snapshot), *flags)
        member.ready_limit_s, started = LIMIT_S, time.monotonic()

    flags = ["--quota-backend-bytes", str(64 << 30)]
    with running_cluster(server, size=size, directory=folder, prepare=prepare, flags=flags) as cluster:
        tell(f"{server} starts, {size} of {size}", started)
        yield cluster


@contextlib.contextmanager
def one_writer(member, what):
    """Puts one key again and again meanwhile, and tells how long that took."""
    started, took, done = time.monotonic(), [], threading.Event()

    def write():
        while not done.is_set():
            before = time.perf_counter()
            member.calls.put(b"load", bytes(VALUE_BYTES))
            took.append(1e3 * (time.perf_counter() - before))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        done.set()
        writer.join()
    shown = ", ".join(f"p{share:g} {percentile(took, share / 100):.2f} ms" for share in (50, 99, 100))
    tell(f"puts one by one, {what}", started, f"{len(took)} puts; {shown}")


def contents(member, revision):
    """The number of keys at a revision, and a digest of them."""
    count, digest, key = 0, hashlib.sha256(), PREFIX
    while True:
        asked = {"range_end": PREFIX_END, "revision": revision, "limit": PAGE_KEYS, "serializable": True}
        found = member.calls.range(key, LIMIT_S, **asked)
        for kv in found.kvs:
            digest.update(kv.SerializeToString(deterministic=True))
        count += len(found.kvs)
        if not found.more:
            return count, digest.hexdigest()
        key = found.kvs[-1].key + b"\0"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=1.0)
    parser.add_argument("--members", type=int, default=3, help="of our cluster; etcd's has one")
    parser.add_argument("--directory", help="where there is room for eight times as much, with three members")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kv-large-", dir=options.directory) as made:
        folder, started = Path(made), time.monotonic()
        snapshot, again = folder / "one.db", folder / "again.db"
        keys = make(snapshot, options.gigabytes)
        tell(f"made {snapshot.stat().st_size >> 20} MiB, {keys} keys", started)
        revisions = keys + 1, keys + 1 + (keys + 1) // 2  # before keys are written again, and the newest
        with serving("kvstore", snapshot, folder / "ours", options.members) as cluster:
            found = [[contents(member, at) for at in revisions] for member in cluster.members]
            with one_writer(cluster.members[0], "nothing beside"):
                time.sleep(5.0)
            last = cluster.members[-1]
            flags = [f"--endpoints={last.endpoint}", "--command-timeout=600s"]
            with one_writer(cluster.members[0], "meanwhile"):
                what = "kvctl snapshot save; what converts it"
                step(what, *KVCTL, *flags, "snapshot", "save", str(again), of=last)
        with serving("etcd", again, folder / "theirs", 1) as cluster:
            (member,) = cluster.members
            found.append([contents(member, at) for at in revisions])
            flags = [f"--endpoints={member.endpoint}", "--command-timeout=600s"]
            step(
                "etcdctl snapshot save, from etcd",
                program_path("etcdctl"),
                *flags,
                "snapshot",
                "save",
                f"{again}2",
            )
    equal = all(each == found[0] for each in found) and {count for count, _ in found[0]} == {keys}
    print("all hold the same keys" if equal else f"NOT EQUAL: {found}")
    return 0 if equal else 1


if __name__ == "__main__":
    sys.exit(main())
