"""The child process that makes a snapshot or a hash of a member's state.

A separate process is used because a Python thread would slow down the member's event loop. The process's read
transaction keeps LMDB from reusing pages, so the database grows during the export. To keep the transaction short, the
process writes to a temporary spool file rather than to a possibly slow client, and gives up after TIMEOUT_S. The
process exits when the member exits.

    argv: snapshot DATABASE MAP_BYTES  ->  its size as NUMBER; the BLOCK_POSITION of each block in the spool file
                                           (stdin); the SHA-256 digest of all blocks
          hash     DATABASE MAP_BYTES  ->  the hash as NUMBER

The results on the right are written to stdout. NUMBER and BLOCK_POSITION are the structs in spool.py.
"""

import gc
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing

from kvstore.etcd_db.status import hash_of
from kvstore.member.child_exit import exit_with
from kvstore.member.snapshot.export_etcd import History, buckets, layout, verify_exported
from kvstore.member.snapshot.spool import NUMBER, SpoolWriter
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, open_environment, open_tables
from kvstore.member.state.storage.reader import Reader
from kvstore.shared import disk_sync

TIMEOUT_S = 1800.0
NICENESS = 5
_CHECK_EVERY_S = 1.0


class Aborted(Exception):
    """The result is no longer needed, or took too long."""


def run(
    arguments: Sequence[str], spool: int, write_output: Callable[[bytes], object], *, verify: bool = True
) -> None:
    """Runs the command that the module docstring describes, and passes its output to `write_output`. `spool` is the
    descriptor of the spool file. If no process reads that file during the run, the file ends up containing the entire
    snapshot except the digest. With `verify`, a snapshot of a corrupt database raises Damaged. If MAP_BYTES is 0, the
    map's size follows from the file's size."""
    kind, database, map_bytes = arguments
    with (
        closing(open_environment(database, map_bytes=int(map_bytes), sync=False, read_only=True)) as env,
        closing(Reader(env, open_tables(env, create=False))) as reader,
    ):
        if kind == "hash":
            write_output(NUMBER.pack(hash_of(buckets(reader, History(reader)))))
            return
        history_sum = None
        try:
            history = History(reader)
            file_layout = layout(reader, history)
            write_output(NUMBER.pack(file_layout.size))
            writer = SpoolWriter(spool, write_output)
            file_layout.write(writer.write, history.runs())
            digest, history_sum = writer.close(), history.checksum
        finally:
            # Verify before sending the digest, which would make corrupt data look intact. If the export has failed,
            # the verification shows whether corruption was the cause.
            if verify:
                verify_exported(reader, history_sum)
        write_output(digest)


def save(database: str, path: str, *, verify: bool = True) -> None:
    """Writes the snapshot of a stopped member to a new file, and syncs it. Raises Damaged if the database is corrupt.
    Without `verify`, the data is not checked, and the file gets no digest."""
    with open(path, "xb", buffering=0) as file:
        last_output = b""  # the digest, once run() has returned

        def keep_last(data: bytes) -> None:
            nonlocal last_output
            last_output = data

        run(["snapshot", database, "0"], file.fileno(), keep_last, verify=verify)
        if verify:
            file.seek(0, os.SEEK_END)
            file.write(last_output)
        disk_sync.fsync(file.fileno())


def _install_abort_timer() -> None:
    """Installs a timer that raises Aborted in the main thread when the member has exited or TIMEOUT_S has passed."""
    parent, deadline = os.getppid(), time.monotonic() + TIMEOUT_S

    def check(*_: object) -> None:
        if os.getppid() != parent:
            raise Aborted("the member has ended")
        if time.monotonic() > deadline:
            raise Aborted(
                "reading the state took too long; a longer transaction would make the database grow"
            )

    signal.signal(signal.SIGALRM, check)
    signal.setitimer(signal.ITIMER_REAL, _CHECK_EVERY_S, _CHECK_EVERY_S)


def main() -> None:
    os.nice(NICENESS)
    gc.disable()  # this process creates no reference cycles, and collecting would take a third of its time
    _install_abort_timer()
    try:
        run(sys.argv[1:], sys.stdin.fileno(), lambda data: os.write(sys.stdout.fileno(), data))
    except Exception as error:  # the member reads one line from stderr
        exit_with(f"{type(error).__name__}: {error}", is_corruption=isinstance(error, CORRUPTION_ERRORS))
    finally:
        # The interpreter removes its signal handlers when it shuts down, so a later SIGALRM would kill the process.
        signal.setitimer(signal.ITIMER_REAL, 0)


if __name__ == "__main__":
    main()
