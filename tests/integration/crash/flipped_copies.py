"""A member with a short log (tests/integration/cluster/short_log.py) that flips a bit in the next snapshot that it
makes, if there is a file FLIP. That may have the offset, and is deleted: python -m
tests.integration.crash.flipped_copies, with the flags of kvstore."""

import os
import random
import runpy
from pathlib import Path

from kvstore.member.state.storage import snapshot


def flip(path, offset, bit):
    with path.open("r+b") as damaged:
        damaged.seek(offset)
        byte = damaged.read(1)[0]
        damaged.seek(offset)
        damaged.write(bytes((byte ^ 1 << bit,)))


def write(env, path, whole=snapshot.write):
    written = whole(env, path)
    wanted = Path(os.environ["FLIP"])
    if wanted.exists():
        offset = int(wanted.read_text() or random.randrange(os.path.getsize(path)))
        flip(Path(path), offset, random.randrange(8))
        wanted.unlink()
    return written


if __name__ == "__main__":
    snapshot.write = write
    runpy.run_module("tests.integration.cluster.short_log", run_name="__main__")
