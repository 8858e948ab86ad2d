"""Opens a member's data directory. If it contains etcd's files, kvstore keeps its files in a subdirectory."""

import os
import re
from collections.abc import Callable
from typing import Protocol

from kvstore.member.replication.driver import Driver
from kvstore.member.server.fatal import MemberFailed
from kvstore.member.settings.config import Config
from kvstore.member.settings.data_dir import DataDir, DataDirError, acquire, link_log
from kvstore.member.wal.disk import RealDisk
from kvstore.member.wal.log import Wal
lazy from kvstore.member.archive.volumes import require_volume


class Predecessor(Protocol):
    """The etcd member that this member replaces."""

    async def follow(self, driver: Driver) -> None:
        """Copies etcd's log, and returns when etcd has stopped."""

    def settle(self) -> None:
        """Called when the kvstore cluster has a leader. From then on, the cluster's history diverges from etcd's."""


TakeOver = Callable[[Config], tuple[DataDir, Predecessor | None]]
"""Opens a data directory that holds etcd's files. It is implemented outside the member, in kvstore/backup."""
_ETCD_SEGMENT = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.wal")


def open_directory(config: Config, take_over: TakeOver) -> tuple[DataDir, Predecessor | None]:
    """Creates the directory if needed, and locks it. Raises DataDirError, MemberFailed."""
    path = config.data_dir
    if Wal.exists(os.path.join(path, "member", "wal"), RealDisk()) or not has_etcd(path):
        if config.dry_run:
            raise MemberFailed(f"--dry-run needs an etcd data directory, but {path} is not one")
        directory = acquire(path)
        if config.wal_dir and not os.path.lexists(directory.wal):
            require_log_volume(config.wal_dir)
        link_log(directory, config.wal_dir)
        return directory, None
    return take_over(config)


def require_log_volume(wal_dir: str) -> None:
    """Raises DataDirError if the member of kvstore-up.service would create `wal_dir` under a missing volume."""
    try:
        require_volume(wal_dir)
    except OSError as error:
        raise DataDirError(f"cannot use --wal-dir {wal_dir}: {error.strerror}") from None


def has_etcd(path: str) -> bool:
    """Whether the directory holds etcd's files, or data that kvstore has taken over from them."""
    wal_dir = os.path.join(path, "member", "wal")
    return (
        os.path.exists(os.path.join(path, "member", "snap", "db"))
        or (os.path.isdir(wal_dir) and any(map(_ETCD_SEGMENT.fullmatch, os.listdir(wal_dir))))
        or os.path.exists(os.path.join(path, "kvstore", "etcd.json"))
    )
