"""Runs a member as if it had 128 MiB of memory, so that 8 MiB of writes fill its write buffer."""

import runpy

from kvstore.member.settings import memory

if __name__ == "__main__":
    memory.available_bytes = lambda: 128 << 20
    runpy.run_module("kvstore", run_name="__main__")
