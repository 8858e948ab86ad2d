"""Opens a data directory that holds etcd's files, so that kvstore replaces that etcd member, even in a cluster.

The procedure is a state machine (take_over.Phase, docs/development/decisions/0008-taking-etcds-place.md). This module
decides what starting kvstore does in each phase:

    ABSENT               copies etcd's database, or a snapshot of it while etcd runs
    FOLLOWING, ELECTING  resumes copying etcd's log (follow_etcd.py)
    SERVING              verifies that etcd has not written since the takeover

If a start is rejected, nothing is changed, and the error contains the commands that solve the problem.
"""

import errno
import os
import shlex
import time

from kvstore import log
from kvstore.backup import take_over
from kvstore.backup.follow_etcd import EtcdFollower
from kvstore.backup.rehearsal import Rehearsal
from kvstore.backup.take_over import Phase, TakeoverRecord
from kvstore.etcd_db import member_dir
from kvstore.etcd_db.member_dir import EtcdFiles, EtcdIsRunning, EtcdMember
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.wal import BadLog
from kvstore.member.server.fatal import MemberFailed, RestartRequested
from kvstore.member.server.process.systemd import extend_start_timeout
from kvstore.member.server.startup.data_directory import Predecessor
from kvstore.member.settings.config import Config
from kvstore.member.settings.data_dir import DataDir, acquire, owner_of

PROGRESS_EVERY_S = 5.0
SNAPSHOT_NAME = "snapshot.db"
"""The name of the file in etcd's data directory to which the operator saves a snapshot with etcdctl."""


def open_beside(config: Config) -> tuple[DataDir, Predecessor | None]:
    """Locks kvstore's directory next to etcd's files. The first start creates the directory from those files, and then
    raises RestartRequested. Raises DataDirError and MemberFailed."""
    path = os.path.abspath(config.data_dir)
    kvstore_dir = take_over.kvstore_dir(path)
    try:
        record, etcd = take_over.load_record(path), member_dir.find(path, config.wal_dir)
        if record is None or record.phase is not Phase.SERVING:
            etcd = _require_complete(path, etcd, record)
            if record is None:
                _take_over(config, etcd)
                raise RestartRequested
            directory = acquire(kvstore_dir)
            if take_over.load_record(path) != record:  # the lock's previous owner changed the phase
                raise RestartRequested
            return directory, _follower(config, etcd, record)
        if config.dry_run:
            raise MemberFailed("--dry-run: kvstore has already taken over from this etcd")
        if etcd is None or not etcd.has_database:
            return acquire(kvstore_dir), None
        lock = etcd.lock()
        _check_unchanged(etcd, record)
    except EtcdIsRunning as error:
        raise MemberFailed(f"{error}. Stop it, and start kvstore again") from None
    except PermissionError as error:
        raise MemberFailed(
            f"{path} holds etcd's data, and this user may not use it: {error.filename}: {error.strerror}. "
            f"It belongs to {owner_of(path)}: start kvstore as that user"
        ) from None
    except (BadDatabase, BadLog) as error:
        raise MemberFailed(f"{path} holds etcd's data, which cannot be read: {error}") from None
    log.info(
        "etcd's files are in the data directory as well; they are not used, and are kept until you remove them",
        etcd=os.path.join(path, "member"),
        kvstore=kvstore_dir,
    )
    directory = acquire(kvstore_dir)
    return DataDir(directory.path, directory.lock_fd, etcd_lock_fd=lock), None


def _require_complete(path: str, files: EtcdFiles | None, record: TakeoverRecord | None) -> EtcdFiles:
    """Returns etcd's files, which are needed in every phase before SERVING. Raises MemberFailed if some are missing."""
    if files is None or not files.has_database:
        issue = f"{path}/member/snap/db is missing"
    elif not files.has_log:
        issue = f"its write-ahead log is not in {files.wal_dir}"
    else:
        return files
    if record is None:
        raise MemberFailed(_incomplete_message(path, issue))
    raise MemberFailed(
        f"the takeover of etcd's data in {path} is not finished, and {issue}. kvstore's copy may lack writes: restore "
        "etcd's files, replace this member, or save the copy's data with "
        f"`kvctl snapshot save FILE --data-dir {shlex.quote(take_over.kvstore_dir(path))}`"
    )


def _follower(config: Config, files: EtcdFiles, record: TakeoverRecord) -> EtcdFollower:
    kvstore_dir = take_over.kvstore_dir(files.data_dir)
    return EtcdFollower(
        files,
        record,
        kvstore_dir,
        lease_ttl_min_s=-int(-1.5 * config.election_timeout_ms // 1000),  # as etcd computes it
        max_learners=config.max_learners,
        alone=config.force_new_cluster,
        advice=_save_command(config, os.path.join(files.data_dir, SNAPSHOT_NAME)),
        rehearsal=Rehearsal(config, kvstore_dir) if config.dry_run else None,
    )


def _take_over(config: Config, files: EtcdFiles) -> None:
    """Creates kvstore's data directory from etcd's database or, if etcd is running, from the snapshot that the operator
    has saved. Raises MemberFailed."""
    path, snapshot_path = files.data_dir, ""
    try:
        lock = files.lock(alone=True)
    except EtcdIsRunning:
        lock, snapshot_path = -1, os.path.join(path, SNAPSHOT_NAME)
        if not os.path.exists(snapshot_path):
            raise MemberFailed(
                f"another process, such as a running etcd, has the database in {path} open. Stop it, and start "
                "kvstore again; or, to minimize downtime, let kvstore copy the data while etcd keeps serving",
                advice=_save_command(config, snapshot_path),
            ) from None
    try:
        try:
            etcd = member_dir.read(files, snapshot_path, config.max_learners)
        except (BadDatabase, BadLog, PermissionError) as error:
            if not snapshot_path:
                raise
            raise _unusable_snapshot(config, snapshot_path, error) from None
        _check_member(config, etcd, snapshot_path)
        _copy_database(config, files, etcd, snapshot_path)
    finally:
        if lock >= 0:
            os.close(lock)


def _unusable_snapshot(config: Config, snapshot_path: str, error: Exception) -> MemberFailed:
    """Returns the error for an unusable snapshot of a running etcd, with the command that fixes the problem."""
    if isinstance(error, PermissionError) and error.filename == snapshot_path:
        # The snapshot was probably saved by root.
        command = f"chown --reference={shlex.quote(config.data_dir)} {shlex.quote(snapshot_path)}"
        return MemberFailed(
            f"{snapshot_path} may not be read by the user that kvstore runs as", advice=command
        )
    return MemberFailed(
        f"{snapshot_path} does not match etcd's current state: {error}. Save it again",
        advice=_save_command(config, snapshot_path),
    )


def _save_command(config: Config, snapshot_path: str) -> str:
    """Returns the advice that tells the operator how to save a snapshot of the running etcd."""
    url = next(map(str, config.advertise_client_urls), "http://127.0.0.1:2379")
    tls_flags = " --cacert=… --cert=… --key=…" if url.startswith("https:") else ""
    return f"""\
# Save a snapshot to this path, and restart kvstore with etcd's flags. kvstore logs when you can stop etcd.
etcdctl --endpoints={url}{tls_flags} snapshot save {shlex.quote(snapshot_path)}"""


def _check_member(config: Config, etcd: EtcdMember, snapshot_path: str) -> None:
    """Raises MemberFailed if etcd's member was removed from its cluster, or the snapshot is from another cluster."""
    names = ", ".join(member.name or f"{member.ID:x}" for member in etcd.members)
    if etcd.member_id not in (member.ID for member in etcd.members):
        raise MemberFailed(
            f"{config.data_dir} is the directory of an etcd that was removed from its cluster ({names}): "
            "start with another --data-dir"
        )
    if snapshot_path and not etcd.is_of_cluster:
        raise MemberFailed(
            f"{snapshot_path} is the snapshot of another cluster, not of {names}: save it again"
        )


def _copy_database(config: Config, files: EtcdFiles, etcd: EtcdMember, snapshot_path: str) -> None:
    path, began = files.data_dir, time.monotonic()
    log.info(
        "taking over the data of etcd; its files stay as they are",
        etcd=os.path.join(path, "member"),
        kvstore=take_over.kvstore_dir(path),
        database_bytes=os.path.getsize(snapshot_path or files.database),
        entries_only_in_its_log=len(etcd.entries),
    )
    try:
        loaded, state_bytes = take_over.take_over(
            files,
            etcd,
            saved=snapshot_path,
            wal_dir=take_over.new_log_dir(config.wal_dir),
            progress=_ProgressLog(),
        )
    except PermissionError:
        raise
    except OSError as error:
        raise MemberFailed(_cannot_write_message(path, files, error)) from None
    if etcd.has_v2_keys:
        log.warn(
            "keys of etcd's v2 API are not taken over",
            advice="restart etcd 3.4 in this directory, and first convert the keys with its `etcdctl migrate`",
        )
    log.info(
        "copied the database of etcd",
        revision=loaded.revision,
        versions=loaded.versions,
        users=len(loaded.users),
        leases=loaded.leases,
        state_bytes=state_bytes,
        took=f"{time.monotonic() - began:.1f}s",
    )
    if 0 < config.quota_backend_bytes < 1.1 * state_bytes:
        log.warn(
            "the data nearly fills the quota: raise it",
            state_bytes=state_bytes,
            quota_backend_bytes=config.quota_backend_bytes,
            advice=f"--quota-backend-bytes={2 * state_bytes}",
        )


class _ProgressLog:
    """Logs the progress of a long takeover every PROGRESS_EVERY_S, and extends the service manager's start timeout."""

    def __init__(self) -> None:
        self._next = time.monotonic() + PROGRESS_EVERY_S

    def __call__(self, what: str, done: int, total: int) -> None:
        now = time.monotonic()
        if now >= self._next:
            self._next = now + PROGRESS_EVERY_S
            percent = f"{min(99, 100 * done // max(total, 1))}%"
            log.info("taking over the data of etcd", copying=what, done=percent)
            extend_start_timeout(10 * PROGRESS_EVERY_S)


def _check_unchanged(files: EtcdFiles, record: TakeoverRecord) -> None:
    """Rejects the start if etcd has written after the takeover. The two histories cannot be merged, so the operator has
    to choose one."""
    path, kvstore_dir = files.data_dir, shlex.quote(take_over.kvstore_dir(files.data_dir))
    try:
        conflict = take_over.divergence(files, record)
        if not conflict:
            return
        issue = f"etcd has written here since kvstore took its data over at {record.taken_over}: {conflict}"
    except BadLog as error:
        issue = f"etcd's files are not those that kvstore took over at {record.taken_over}: {error}"
    suffix = time.strftime("%Y%m%d-%H%M%S")
    member = shlex.quote(os.path.join(path, "member"))
    raise MemberFailed(
        f"{issue}. kvstore's own data is in {take_over.kvstore_dir(path)}, and the two cannot be merged: move one "
        "aside",
        advice=f"""# To continue with etcd's data, and take it over again:
mv {kvstore_dir} {kvstore_dir}-{suffix}
# or, to continue with kvstore's data:
#   mv {member} {member}-etcd-{suffix}
# In a cluster, stop kvstore on all members and make the same choice on each. Then start kvstore again.""",
    )


def _incomplete_message(path: str, issue: str) -> str:
    return (
        f"{path} holds etcd's data, but not all of it: {issue}. Restore the missing files, migrate the remaining data "
        f"to a new directory with `kvctl migrate --from FILE --data-dir DIR`, or start with another --data-dir"
    )


def _cannot_write_message(path: str, files: EtcdFiles, problem: OSError) -> str:
    reason = problem.strerror or str(problem)
    if problem.errno in (errno.ENOSPC, errno.EDQUOT):
        needed_mib = 32 + (3 * os.path.getsize(files.database) >> 20)
        reason += f" (up to {needed_mib} MiB are needed, about three times the size of etcd's database)"
    return (
        f"cannot take over etcd's data in {path}: {reason}. etcd's files are unchanged. To use another disk, run "
        f"`kvctl migrate --from {shlex.quote(path)} --bump-revision=0 --data-dir DIR`, then start with that directory"
    )
