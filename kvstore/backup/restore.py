"""Creates a member's data directory from a snapshot.

All members of the new cluster are restored from the same file with the same flags. That gives them the same state,
ids and log, so they agree without communication. Different flags give different cluster ids, so such members reject
each other instead of diverging.

Two defaults protect clients and members of the old cluster:

- The cluster gets a new id, so that members of the old cluster do not accept the new members, even at the same URLs.
- The revision is increased beyond any that the old cluster may have reached since the snapshot, and the earlier history
  is compacted. A client that resumes a watch or read at a revision of the old cluster gets an error instead of data
  from a different history.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from kvstore.backup import offline, point_in_time, take_over
from kvstore.backup.archive import NotArchived
from kvstore.backup.import_etcd import Loaded
from kvstore.backup.new_directory import create_log, write_state
from kvstore.backup.point_in_time import Moment, Reached
from kvstore.etcd_db import member_dir
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Database
from kvstore.etcd_db.status import verify_digest
from kvstore.etcd_db.wal import BadLog
from kvstore.member.settings import config, initial_cluster
from kvstore.member.settings.config import Config
from kvstore.member.settings.data_dir import DataDir, DataDirError, sync_directory
from kvstore.member.state.storage import tables
from kvstore.member.state.storage.disk_room import lmdb_errors
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.shared import disk_sync
from raft import membership

BUMP_REVISIONS = 1_000_000_000
INDEX = TERM = 1
"""The index and term at which the log starts. They are not 0, so that members that join later are sent a snapshot: no
log entry contains the restored state."""
_TEMPORARY = ".restoring-"

Progress = Callable[[str, int, int], object]
"""Called with the step ("replay", "check" or "load"), the bytes done and the total bytes."""


class RestoreFailed(Exception):
    """The restore failed. The message is one line for the user."""


@dataclass(frozen=True)
class Choices:
    """The options of `kvctl snapshot restore` besides the member's flags."""

    bump_revisions: int = BUMP_REVISIONS  # added to the revision of the snapshot
    mark_compacted: bool = True  # compact the history up to the new revision
    new_cluster_id: bool = True  # False: compute the id from URLs and token only, as etcd does
    skip_hash_check: bool = False  # accept a wrong or missing checksum


@dataclass(frozen=True)
class Restored:
    """The result of a restore, for the summary that kvctl prints."""

    loaded: Loaded
    revision: int
    compact_revision: int
    cluster_id: int
    member_id: int
    state_bytes: int  # size of the database, which counts towards the member's quota
    warning: str = ""
    reached: Reached | None = None  # set if the source was an archive


def restore(
    source: str | Moment,
    settings: Config,
    choices: Choices,
    progress: Progress = lambda what, done, whole: None,
) -> Restored:
    """Atomically creates the data directory named in `settings`, the member's configuration. If that directory contains
    etcd's data, a subdirectory is used (take_over.py). `source` is a snapshot, the data directory of a stopped etcd, or
    a point in time in an archive. Raises RestoreFailed."""
    target, warning, reached = os.path.abspath(settings.data_dir), "", None
    path = source if isinstance(source, str) else ""
    try:
        with contextlib.ExitStack() as stack:
            if isinstance(source, Moment) or os.path.isdir(source):
                folder = os.path.dirname(target)
                os.makedirs(folder, exist_ok=True)
                temp_dir = tempfile.TemporaryDirectory(prefix=_TEMPORARY, dir=folder)
                snapshot = os.path.join(stack.enter_context(temp_dir), "snapshot")
                if isinstance(source, Moment):
                    reached = point_in_time.save(
                        source, snapshot, lambda done, whole: progress("replay", done, whole)
                    )
                else:
                    warning = offline.save(
                        path, snapshot, progress=lambda what, done, whole: progress("load", done, whole)
                    )
                path = snapshot
            staging_dir, wal_dir = stack.enter_context(_new_directory(target, settings))
            stack.enter_context(lmdb_errors(os.path.dirname(staging_dir)))
            digest = _check(path, choices, progress)
            if reached is not None:
                _record_parent(staging_dir, reached.position.history)
            restored = _create_files(path, staging_dir, wal_dir, settings, choices, digest, progress)
        return replace(restored, warning=warning, reached=reached)
    except (BadDatabase, BadLog) as error:
        named = str(error).startswith(path)
        raise RestoreFailed(str(error) if named else f"{path}: {error}") from None
    except member_dir.EtcdIsRunning as error:
        raise RestoreFailed(f"{error}: stop it first") from None
    except (DataDirError, offline.SaveFailed, NotArchived) as error:
        raise RestoreFailed(str(error)) from None
    except OSError as error:
        raise RestoreFailed(f"{error.filename or path}: {error.strerror or error}") from None


def _record_parent(folder: str, history: str) -> None:
    """Records the history that the new cluster was restored from, so that its archive can name the parent history."""
    path = DataDir(folder, lock_fd=-1).restored_from_file
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    with open(path, "w") as file:
        file.write(history)
        file.flush()
        disk_sync.fsync(file.fileno())


@contextlib.contextmanager
def _new_directory(target: str, settings: Config) -> Iterator[tuple[str, str]]:
    """Yields (a temporary directory, the directory for the log or ""). When the block ends, the temporary directory
    becomes the data directory. If the block fails, the temporary directory is removed."""
    if not os.path.lexists(target):
        staging_dir = f"{target}{_TEMPORARY}{os.getpid()}"
        try:
            os.makedirs(staging_dir, mode=0o700)
            yield staging_dir, settings.wal_dir
            _hand_over(staging_dir)
            os.rename(staging_dir, target)
            sync_directory(os.path.dirname(target))
        finally:
            shutil.rmtree(staging_dir, ignore_errors=True)
        return
    etcd = member_dir.find(target, settings.wal_dir) if os.path.isdir(target) else None
    if etcd is not None and not os.path.lexists(take_over.kvstore_dir(target)):
        lock = etcd.lock()
        try:
            with _new_directory(take_over.kvstore_dir(target), settings) as (staging_dir, wal_dir):
                yield staging_dir, take_over.new_log_dir(wal_dir)
                etcd_member = member_dir.read(etcd)
                record = take_over.new_record(
                    etcd, etcd_member.cluster_id, etcd_member.last_index, etcd_member.last_term
                )
                take_over.write_record(staging_dir, record)
        finally:
            os.close(lock)
        return
    if not os.path.isdir(target) or not _is_empty(target):
        raise RestoreFailed(f'data-dir "{settings.data_dir}" not empty or could not be read')
    # The directory may be a mount point, which cannot be replaced. So the files are made inside it, and moved.
    staging_dir = os.path.join(target, f"{_TEMPORARY}{os.getpid()}")
    os.mkdir(staging_dir, mode=0o700)
    handle = os.open(staging_dir, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield staging_dir, settings.wal_dir
        _hand_over(staging_dir)
        os.rename(os.path.join(staging_dir, "member"), os.path.join(target, "member"))
        sync_directory(target)
    finally:
        os.close(handle)
        shutil.rmtree(staging_dir, ignore_errors=True)


def _hand_over(directory: str) -> None:
    """If running as root, gives the new files to the owner of the parent directory, which is the member's user."""
    parent = os.stat(os.path.dirname(directory))
    if os.geteuid() == 0 != parent.st_uid:
        log = os.path.realpath(os.path.join(directory, "member", "wal"))  # --wal-dir may be elsewhere
        for top in (directory, log):
            for folder, _, names in os.walk(top):
                for path in (folder, *(os.path.join(folder, name) for name in names)):
                    os.chown(path, parent.st_uid, parent.st_gid, follow_symlinks=False)


def _is_empty(folder: str) -> bool:
    """Returns whether a directory is empty. Ignores lost+found, and removes the files of interrupted restores."""
    for name in os.listdir(folder):
        path = os.path.join(folder, name)
        if name.startswith(_TEMPORARY) and os.path.isdir(path):
            handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path, ignore_errors=True)
            except BlockingIOError:
                return False  # another restore is running
            finally:
                os.close(handle)
        elif name != "lost+found":
            return False
    return True


def configuration(
    *, name: str, data_dir: str, initial_cluster: str, token: str, peer_urls: str, wal_dir: str = ""
) -> Config:
    """Returns the configuration of a member with these flags. Raises RestoreFailed if a member would reject them."""
    argv = [f"--name={name}", f"--data-dir={data_dir}", f"--initial-cluster-token={token}"]
    argv.append(f"--initial-advertise-peer-urls={peer_urls}")
    if wal_dir:
        argv.append(f"--wal-dir={wal_dir}")
    if initial_cluster:
        argv.append(f"--initial-cluster={initial_cluster}")
    try:
        settings = config.load(argv, {})
        settings.check_initial_cluster()
        return settings
    except (config.FlagError, config.ConfigError) as error:
        raise RestoreFailed(str(error)) from None


def _check(path: str, choices: Choices, progress: Progress) -> bytes:
    """Verifies the checksum at the end of the file. Returns the digest of its content. Raises RestoreFailed,
    BadDatabase."""
    size = os.path.getsize(path)
    stored = None
    try:
        stored = verify_digest(path, lambda done: progress("check", done, size))
    except BadDatabase:
        if not choices.skip_hash_check:
            raise
    if stored is not None:
        return stored
    if not choices.skip_hash_check:
        with Database(path):  # raises a more specific error if the file is not a database or is truncated
            pass
        raise RestoreFailed(
            f"snapshot missing hash but --skip-hash-check=false: {path} is a copy of a database, not a saved snapshot"
        )
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _create_files(
    path: str,
    folder: str,
    wal_dir: str,
    settings: Config,
    choices: Choices,
    digest: bytes,
    progress: Progress,
) -> Restored:
    """Creates the member's files under `folder`. `digest` is the SHA-256 of the snapshot's content."""
    ids = initial_cluster.initial_members(settings.initial_cluster, settings.initial_cluster_token)
    member_id, cluster_id = ids[settings.name], initial_cluster.cluster_id(ids.values())
    if choices.new_cluster_id:
        cluster_id = _new_cluster_id(cluster_id, digest, choices)
    conf = membership.initial(tuple(ids.values()))
    members = [
        Member(ID=id_, name=name, peerURLs=settings.initial_cluster[name]) for name, id_ in ids.items()
    ]

    def position(loaded: Loaded) -> tables.Applied:
        revision = loaded.revision + choices.bump_revisions
        compact_revision = revision if choices.mark_compacted else loaded.compact_revision
        return tables.Applied(INDEX, TERM, revision, compact_revision, loaded.finished_compaction)

    loaded = write_state(
        path, folder, conf, members, position, lambda done, whole: progress("load", done, whole)
    )
    applied, state_bytes = create_log(folder, cluster_id, member_id, conf, wal_dir=wal_dir)
    return Restored(loaded, applied.revision, applied.compact_revision, cluster_id, member_id, state_bytes)


def _new_cluster_id(etcd_id: int, digest: bytes, choices: Choices) -> int:
    """Returns a cluster ID that depends only on the file and the flags, so that all members compute the same ID.
    `etcd_id` is the ID that etcd would use."""
    text = f"{etcd_id:x} {digest.hex()} {choices.bump_revisions} {choices.mark_compacted}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")
