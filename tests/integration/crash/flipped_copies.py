"""Runs a member that corrupts a snapshot on demand, and has a short log (tests/integration/cluster/short_log.py).

If the file named by $FLIP exists, the member flips a bit in the next snapshot that it writes and deletes that file.
The file contains the byte offset, or is empty for a random offset.

Usage: python -m tests.integration.crash.flipped_copies, with the flags of kvstore."""

import os
import random
import runpy
from pathlib import Path

from kvstore.member.state.storage import snapshot


def flip(path, offset, bit):
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes((byte ^ 1 << bit,)))


def write(env, path, original_write=snapshot.write):
    written = original_write(env, path)
    trigger = Path(os.environ["FLIP"])
    if trigger.exists():
        offset = int(trigger.read_text() or random.randrange(os.path.getsize(path)))
        flip(Path(path), offset, random.randrange(8))
        trigger.unlink()
    return written


if __name__ == "__main__":
    snapshot.write = write
    runpy.run_module("tests.integration.cluster.short_log", run_name="__main__")
