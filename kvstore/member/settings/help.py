"""The text of `kvstore --help`."""

import textwrap
from collections.abc import Iterable, Iterator

from kvstore.member.settings.flags import FLAGS, SECTIONS, default_of

WIDTH, COLUMN = 100, 36  # the line width, and the column at which the help texts start
INTRODUCTION = """\
kvstore is an etcd-compatible store that routes traffic to containers as soon as they are ready.
This program runs the replicated key-value store, which implements etcd's v3 API.

Usage:
  kvstore [FLAGS]           start a member
  kvstore gateway start     start a TCP gateway that forwards a local address to a cluster
  kvstore grpc-proxy start  start a gRPC proxy between many clients and a cluster
  kvstore --version

Examples:
  kvstore
      start a single member for local clients at http://localhost:2379, with data in default.etcd

  kvstore --data-dir /var/lib/kvstore/member.etcd \\
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379
      start a single member that clients on other hosts can reach

  kvstore --name n1 --data-dir /var/lib/kvstore/member.etcd \\
      --listen-client-urls http://10.0.0.1:2379 --listen-peer-urls http://10.0.0.1:2380 \\
      --initial-advertise-peer-urls http://10.0.0.1:2380 \\
      --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
      start the first of three members; each has its own name and URLs, and the same --initial-cluster
"""
SETTINGS = """\
Every flag is also an environment variable: --data-dir is KVSTORE_DATA_DIR or ETCD_DATA_DIR.
A flag overrides both, and KVSTORE_... overrides ETCD_...
Defaults are in brackets; boolean flags without one are off. Write durations as 500ms, 5s or 1h30m.

All flags of etcd 3.4 to 3.7 are accepted, except --proxy=on. Flags that are not listed here have
no effect, and the log explains why.
"""


def usage() -> str:
    sections = ["\n".join([f"{title}:", *_section(flags)]) for title, flags in SECTIONS.items()]
    return "\n".join([INTRODUCTION, SETTINGS, "\n\n".join(sections)])


def _section(flags: Iterable[str]) -> Iterator[str]:
    for name in flags:
        default = default_of(name)
        text = FLAGS[name].help + (f" [{default}]" if default else "")
        wrapped = textwrap.wrap(text, WIDTH - COLUMN, break_on_hyphens=False, break_long_words=False)
        start = f"  --{name}"
        if len(start) > COLUMN - 2:
            yield start
            start = ""
        yield start.ljust(COLUMN) + wrapped[0]
        yield from (" " * COLUMN + line for line in wrapped[1:])
