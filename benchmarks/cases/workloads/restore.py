"""Measures the time from a backup of small keys to a member that serves them: the restore, the start and one read.
Every tool runs with its default flags, and the backups are in the page cache."""

import hashlib
import os
import random
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.cases.workloads.usage import QUOTA
from benchmarks.harness.bench import Bench
from benchmarks.harness.load import LoadFailed
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
from benchmarks.reports.sections import MAINTENANCE
from kvstore.client import Client
from kvstore.etcd_db import schema
from kvstore.etcd_db.writer import write_database
from kvstore.pb.mvccpb_pb2 import KeyValue
from tools.launcher.cluster import Member, new_member
from tools.launcher.process import Programs

ARCHIVE, SNAPSHOT = "an archive", "a snapshot file"
VALUE_BYTES = 256
RECORD_BYTES = 17 + 16 + VALUE_BYTES + 40
"""The approximate size of one version in the snapshot."""
LIMIT_S = 240.0


async def measure(bench: Bench) -> list[Figure]:
    mib = bench.size(1024, 32)
    snapshot, archive = bench.folder / "restore.db", bench.folder / "restore-archive"
    keys, last = write_snapshot(snapshot, mib << 20)
    bench.say(f"archiving {keys:,} keys from a snapshot of {snapshot.stat().st_size >> 20} MiB")
    await write_archive(bench, snapshot, archive)
    etcdutl = Path(shutil.which(bench.program(ETCD)) or ETCD).with_name("etcdutl")
    commands = {
        ARCHIVE: [bench.kvctl, "snapshot", "restore", f"--archive=file://{archive}"],
        ETCD: [str(etcdutl), "snapshot", "restore", str(snapshot)],
        SNAPSHOT: [bench.kvctl, "snapshot", "restore", str(snapshot)],
    }
    seconds = defaultdict(list)
    for kind in bench.alternate(servers=tuple(commands)):
        server = bench.program(ETCD if kind == ETCD else KVSTORE)
        member = new_member("restored", bench.folder, [QUOTA], server=server)
        os.sync()  # otherwise this run would pay for the files that the previous run wrote or deleted
        async with Programs() as programs, Client(member.client_url, timeout_s=LIMIT_S) as client:
            began = time.perf_counter()
            restore(commands[kind], member)
            restored = time.perf_counter() - began
            programs.start_process(member)
            await member.until_ready(LIMIT_S)
            value = await client.value(last.key)
            seconds[kind].append(time.perf_counter() - began)
            counted = await client.get(b"services/", prefix=True, count_only=True)
            if (value, counted.count) != (last.value, keys):
                raise LoadFailed(f"{kind}: the restored keys differ from the backup")
            member.kill()
        shutil.rmtree(member.data_dir)
        bench.say(f"{kind}: restored after {restored:.1f} s, serving after {seconds[kind][-1]:.1f} s")
    snapshot.unlink()
    shutil.rmtree(archive)
    return [
        Figure(
            MAINTENANCE,
            f"restore and start from {kind}, {mib:,} MiB of small keys",
            "s",
            {KVSTORE: seconds[kind], ETCD: seconds[ETCD]},
            at_least=target,
        )
        for kind, target in ((ARCHIVE, 1.0), (SNAPSHOT, None))
    ]


def restore(command: Sequence[str], member: Member) -> None:
    """Runs a restore command for a member. Raises LoadFailed."""
    names = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")
    flags = [f"--{name}={member.flag(name)}" for name in names]
    result = subprocess.run([*command, *flags], capture_output=True, text=True, check=False)
    if result.returncode:
        raise LoadFailed(f"the restore failed: {result.stderr}")


async def write_archive(bench: Bench, snapshot: Path, archive: Path) -> None:
    """Creates an archive whose base snapshot has all versions of `snapshot`."""
    flags = [QUOTA, f"--archive-url=file://{archive}"]
    member = new_member("archived", bench.folder, flags, server=bench.program(KVSTORE))
    keep_history = ["--bump-revision=0", "--mark-compacted=false"]
    restore([bench.kvctl, "snapshot", "restore", str(snapshot), *keep_history], member)
    async with Programs() as programs:
        await programs.start_process(member).wait_line("archived a base snapshot", LIMIT_S)
    shutil.rmtree(member.data_dir)


def write_snapshot(path: Path, size: int) -> tuple[int, KeyValue]:
    """Writes a snapshot of about `size` bytes, and returns the number of keys and the last version. Every second key
    has two versions. The keys are written in random order, which is the slowest to restore."""
    keys = size // RECORD_BYTES * 2 // 3
    noise = random.Random(1).randbytes(1 << 20)
    kv = KeyValue()

    def content() -> Iterator[tuple[bytes, bytes]]:
        nonlocal kv
        for revision, number in enumerate((*range(keys), *range(0, keys, 2)), 2):
            start = revision * 7919 % (len(noise) - VALUE_BYTES)
            kv = KeyValue(
                key=b"services/%012d/instance" % (number * 2654435761 % 10**12),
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
    return keys, kv
