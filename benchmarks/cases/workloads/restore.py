"""Measures restoring a snapshot of small keys, and copying the same data in a takeover. Both are compared with
`etcdutl snapshot restore`, which only verifies and copies the file."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator
from pathlib import Path

from benchmarks.cases.memory import memory_of
from benchmarks.cases.summary import MAINTENANCE
from benchmarks.harness.bench import Bench
from benchmarks.harness.load import LoadFailed
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
from kvstore.etcd_db import schema
from kvstore.etcd_db.writer import write_database
from kvstore.pb.mvccpb_pb2 import KeyValue
from tools.launcher.cluster import new_member
from tools.launcher.process import Program, Programs

VALUE_BYTES = 256
RECORD_BYTES = 17 + 16 + VALUE_BYTES + 40
"""The approximate size of one version in the snapshot."""
LIMIT_S = 240.0


async def measure(bench: Bench) -> list[Figure]:
    snapshot = bench.folder / "restore.db"
    keys = write_snapshot(snapshot, bench.size(1 << 30, 32 << 20))
    versions = keys + (keys + 1) // 2
    bench.say(f"the snapshot has {snapshot.stat().st_size >> 20} MiB and {keys:,} keys")
    member = new_member("m1", bench.folder)
    peer_url = member.peer_url
    arguments = ["snapshot", "restore", str(snapshot), f"--data-dir={member.data_dir}", "--name=m1"]
    arguments += [f"--initial-cluster=m1={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
    etcd = Path(shutil.which(bench.program(ETCD)) or ETCD)
    tools = {KVSTORE: Path(sys.executable).with_name("kvctl"), ETCD: etcd.with_name("etcdutl")}
    seconds, memory, takeovers = defaultdict(list), defaultdict(list), []
    for server in bench.alternate():
        tool = tools[server]
        async with Programs() as programs:
            os.sync()  # else the run would pay for the files that the previous run wrote or deleted
            program = await programs.start(tool.name, [str(tool), *arguments])
            took, most_mib = await timed(program, program.wait_exit())
            if program.status or (server == KVSTORE and f"{keys} keys in {versions}" not in program.tail()):
                raise LoadFailed(f"{tool} did not restore {keys} keys:\n{program.tail()}")
            seconds[server].append(took)
            memory[server].append(most_mib)
            if server == ETCD:
                os.sync()
                program = programs.start_process(member)
                copied = program.wait_line(rf"copied the database of etcd.*\b{versions}\b", LIMIT_S)
                takeovers.append((await timed(program, copied))[0])
                await program.kill()
        shutil.rmtree(member.data_dir)
    snapshot.unlink()
    copying = {KVSTORE: takeovers, ETCD: seconds[ETCD]}
    return [
        Figure(MAINTENANCE, "restoring 1 GiB of small keys", "s", dict(seconds), at_least=2.0),
        Figure(MAINTENANCE, "the same copy in a takeover", "s", copying, at_least=2.0),
        Figure(MAINTENANCE, "memory of the restore, without the pages of files", "MiB", dict(memory)),
    ]


async def timed(program: Program, end: Awaitable[object]) -> tuple[float, float]:
    """Returns the seconds until `end`, and the peak anonymous memory of the program and its children in MiB."""
    began, most_mib, task = time.perf_counter(), 0.0, asyncio.ensure_future(end)
    while not task.done():
        with contextlib.suppress(OSError):  # a process has just exited
            most_mib = max(most_mib, memory_of(program.pid).anonymous)
        await asyncio.wait([task], timeout=0.1)
    task.result()
    return time.perf_counter() - began, most_mib


def write_snapshot(path: Path, size: int) -> int:
    """Writes a snapshot of about `size` bytes, and returns the number of keys. Every second key has two versions. The
    keys are written in random order, which is the slowest to restore."""
    keys = size // RECORD_BYTES * 2 // 3
    noise = random.Random(1).randbytes(1 << 20)

    def content() -> Iterator[tuple[bytes, bytes]]:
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
    return keys
