"""Decides which snapshots are deleted, and whether another one fits. Pure.

Invariants: the latest snapshot is deleted only after its successor is complete, and a snapshot never takes the space
that the member needs.
"""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

KEPT_COUNT = 48
KEPT_SHARE = 0.1
"""The share of their file system that the snapshots may take together, unless the latest alone is larger."""
RESERVE_SHARE, RESERVE_BYTES_MAX = 0.1, 2 << 30
"""The share of a file system that stays free, and the limit of that reserve."""
NAME = re.compile(r"hourly-\d{8}T\d{6}Z-([0-9a-f]+)\.db")


class Saved(NamedTuple):
    """A snapshot's file."""

    name: str
    size: int
    current_s: float  # the Unix time at which the store last had this content

    @property
    def cluster(self) -> str:
        return self.name.removesuffix(".db").rpartition("-")[2]


class Disk(NamedTuple):
    """The bytes of a file system."""

    total: int
    free: int

    @property
    def spare(self) -> int:
        """The free bytes beyond the reserve, which may be negative."""
        return self.free - min(int(self.total * RESERVE_SHARE), RESERVE_BYTES_MAX)


def name_for(unix_s: float, cluster_id: int) -> str:
    return f"hourly-{datetime.fromtimestamp(unix_s, UTC):%Y%m%dT%H%M%SZ}-{cluster_id:x}.db"


def obsolete(saved: Sequence[Saved], latest: str, disk: Disk, needed_bytes: int = 0) -> list[Saved]:
    """Returns the oldest snapshots that exceed the limits, or keep `needed_bytes` from being spare. `latest` names the
    last one saved, which need not have the latest name if the clock was set back.

    The last snapshot of each cluster stays, because a host that was reinstalled by mistake has a new, empty cluster."""
    ordered = sorted(saved)
    kept = {latest, *{one.cluster: one.name for one in ordered}.values()}
    count, size, spare = len(saved), sum(one.size for one in saved), disk.spare
    candidates = [one for one in ordered if one.name not in kept]
    if spare + sum(one.size for one in candidates) < needed_bytes:
        needed_bytes = 0  # The next snapshot would not fit anyway.
    deleted = []
    for one in candidates:
        if count <= KEPT_COUNT and size <= disk.total * KEPT_SHARE and spare >= needed_bytes:
            break
        deleted.append(one)
        count, size, spare = count - 1, size - one.size, spare + one.size
    return deleted
