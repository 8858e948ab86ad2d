"""Flips bits in a database, one at a time, and reads the database with a member's code, without starting a member.

Every read must return the right result or an error. The documented exception is a corrupt pointer that leads to another
plausible page (docs/how-to/recovery.md). Such flips must be rare, and the next full check must detect them.

  python -m tests.integration.crash.running_flips 2000
  python -m tests.integration.crash.running_flips 2000 --structure
"""

import argparse
import asyncio
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path
from random import Random

import lmdb

from kvstore.member.replication.database_check import find_corruption
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import open_environment, open_tables
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.write_buffer import WriteBuffer
from tests.unit.state.harness import MAP_BYTES, Replica, read_page, scan

PAGE_BYTES = 4096
PAGE_KINDS = {0x01: "branch page", 0x02: "leaf page", 0x04: "overflow page", 0x08: "meta page"}
KEYS = [b"k%04d" % (2 * number) for number in range(600)]
KEYS += [b"k" * size + b"%02d" % (2 * number) for size in (600, 1_000) for number in range(15)]
MISSING_KEYS = [b"k%04d" % (2 * number + 1) for number in range(0, 600, 3)] + [
    b"k" * 600 + b"07",
    b"k" * 1_000 + b"07",
]
LATE_FRACTION_MAX = 0.01
"""The maximum fraction of flips with the outcome "late": a read is wrong, but the next check detects the flip. The
measured fraction in LMDB's structure is 0.002."""


def fill(folder):
    """Creates a database with two versions of each key, and returns the newest revision."""
    replica = Replica(str(folder))
    for version in range(2):
        for number, key in enumerate(KEYS):
            replica.put(key, b"%d of %d " % (version, number) * (1 + number % 20))
    replica.machine.flush_and_close()
    return replica.machine.revision


def queries(revision):
    """Returns the queries for a member, as functions of the key space."""
    past_revision = revision - len(KEYS) // 2
    return [
        *(lambda keyspace, key=key: bytes(keyspace.get(key) or b"") for key in KEYS + MISSING_KEYS),
        *(lambda keyspace, key=key: bytes(keyspace.get(key, past_revision) or b"") for key in KEYS[::5]),
        lambda keyspace: b"".join(read_page(keyspace, b"k", b"l").fields),
        lambda keyspace: b"".join(read_page(keyspace, b"k", b"l", past_revision).fields),
        lambda keyspace: b"".join(bytes(record) for _, record in scan(keyspace, b"k", b"l")),
        lambda keyspace: b"".join(keyspace.history(2)),
    ]


def _run_query(query, keyspace, reader):
    try:
        return query(keyspace)
    except lmdb.Error, ValueError, IndexError:
        reader.renew()  # an error invalidates the LMDB transaction
        return None


def kind_of(page, offset):
    """Returns the part of the page that contains the offset."""
    kind = PAGE_KINDS.get(int.from_bytes(page[10:12], "little") & 0x0F, "unused page")
    header_end = int.from_bytes(page[12:14], "little")
    is_node = kind in ("branch page", "leaf page")
    return f"{kind}, its {'header' if offset < (header_end if is_node else 16) else 'content'}"


def structure_offsets(data):
    """Yields the offsets of all bytes that LMDB uses to find entries: page headers, node headers and keys."""
    for page in range(2 * PAGE_BYTES, len(data), PAGE_BYTES):
        # A page that continues a large value has no header, so it does not begin with its own number.
        has_header = int.from_bytes(data[page : page + 8], "little") == page // PAGE_BYTES
        if has_header and int.from_bytes(data[page + 10 : page + 12], "little") & 3:
            header_end = int.from_bytes(data[page + 12 : page + 14], "little")
            yield from range(page, page + header_end)
            for at in range(page + 16, page + header_end, 2):
                node = page + int.from_bytes(data[at : at + 2], "little")
                yield from range(node, node + 8 + int.from_bytes(data[node + 6 : node + 8], "little"))


def search(folder, jobs):
    """Runs the flips, and returns the counts of outcomes by kind of page.

    `jobs` is a function that takes the contents of the database and returns the (offset, bit) of each flip."""
    revision = fill(folder)
    path, outcomes = Path(folder) / DATABASE, Counter()
    data = path.read_bytes()
    assert not is_rejected(data)
    jobs, structural_bytes = list(jobs(data)), set(structure_offsets(data))
    while jobs:
        read_fd, write_fd = os.pipe()
        child = os.fork()
        if not child:
            try:
                _flip_all(path, data, revision, jobs, write_fd)
            finally:
                os._exit(0)
        os.close(write_fd)
        with open(read_fd) as pipe:
            lines = pipe.read().splitlines()
        os.waitpid(child, 0)
        path.write_bytes(data)
        results = lines + ["crash"] * (len(lines) < len(jobs))
        for (offset, bit), outcome in zip(jobs, results):
            page = offset // PAGE_BYTES * PAGE_BYTES
            kind = kind_of(data[page : page + PAGE_BYTES], offset - page)
            if outcome.startswith("wrong"):
                print(f"bit {bit} at {offset}, {kind}: {outcome}", flush=True)
                corrupt_data = data[:offset] + bytes((data[offset] ^ 1 << bit,)) + data[offset + 1 :]
                outcome = "late" if offset in structural_bytes and is_rejected(corrupt_data) else "wrong"
            outcomes[kind, outcome] += 1
        del jobs[: len(results)]
    return outcomes


def is_rejected(data):
    """Returns whether the check of all records finds this database corrupt."""
    with tempfile.TemporaryDirectory(prefix="kvstore-flip-") as folder:
        path = Path(folder) / DATABASE
        path.write_bytes(data)
        return bool(asyncio.run(find_corruption(str(path), is_in_use=False)))


def _flip_all(path, data, revision, jobs, pipe):
    """Runs in a child process, which a flip may crash. Writes one line with the outcome of each flip to `pipe`."""
    env = open_environment(str(path), map_bytes=MAP_BYTES, sync=False, read_only=True)
    reader = Reader(env, open_tables(env, create=False))
    file = os.open(path, os.O_RDWR)
    all_queries = queries(revision)
    expected = None
    for offset, bit in [(0, None), *jobs]:
        if expected is not None:
            os.pwrite(file, bytes((data[offset] ^ 1 << bit,)), offset)
        reader.renew()
        keyspace = Keyspace(reader, WriteBuffer(), revision=revision, compact_revision=0)
        results = [_run_query(query, keyspace, reader) for query in all_queries]
        if expected is None:
            assert None not in results, results.index(None)
            expected = results
            continue
        os.pwrite(file, data[offset : offset + 1], offset)
        wrong_queries = [
            n
            for n, (result, correct) in enumerate(zip(results, expected))
            if result is not None and result != correct
        ]
        outcome = f"wrong: {wrong_queries[:5]}" if wrong_queries else "error" if None in results else "right"
        os.write(pipe, outcome.encode() + b"\n")


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.integration.crash.running_flips", description=__doc__
    )
    parser.add_argument("count", type=int, nargs="?", default=500, help="bits (default: 500)")
    parser.add_argument(
        "--structure", action="store_true", help="flip only bytes that LMDB uses to find entries"
    )
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    random = Random(options.seed)

    def jobs(data):
        offsets = list(structure_offsets(data)) if options.structure else range(2 * PAGE_BYTES, len(data))
        return [(random.choice(offsets), random.randrange(8)) for _ in range(options.count)]

    with tempfile.TemporaryDirectory(prefix="kvstore-flip-") as name:
        outcomes = search(name, jobs)
    for (kind, outcome), count in sorted(outcomes.items()):
        print(f"{count:6} {outcome:6} {kind}")
    late_count = sum(count for (_, outcome), count in outcomes.items() if outcome == "late")
    return late_count > LATE_FRACTION_MAX * options.count or any(
        outcome == "wrong" for _, outcome in outcomes
    )


if __name__ == "__main__":
    sys.exit(main())
