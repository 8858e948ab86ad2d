"""Makes a snapshot from a data directory that is not in use.

For a stopped etcd, the snapshot contains the database and the entries that are only in the log. For a kvstore member
whose log is corrupt, it contains only the database. After a takeover, a directory holds the files of both, and the
snapshot is made from kvstore's.
"""

import contextlib
import os
import shutil
import tempfile

import lmdb

from kvstore.backup import take_over
from kvstore.backup.new_directory import database_dir
from kvstore.backup.replay_etcd import translate
from kvstore.backup.take_over import Phase, Progress, write_base
from kvstore.backup.verify_etcd import tail
from kvstore.etcd_db import member_dir
from kvstore.etcd_db.member_dir import EtcdFiles, EtcdIsRunning, EtcdMember
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.wal import BadLog
from kvstore.member.settings.data_dir import DataDirError, acquire
from kvstore.member.snapshot import export_process
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.disk_room import lmdb_errors
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, open_environment, open_tables
from kvstore.shared.scheduler import STEP_BULK_ITEMS
from kvstore.shared.system.durable import move_into_place

MIN_LEASE_TTL_S = 2  # etcd's minimum with its default election timeout


class SaveFailed(Exception):
    """The snapshot could not be saved. The message is one line for the user."""


def save(
    data_dir: str, path: str, wal_dir: str = "", progress: Progress = lambda what, done, total: None
) -> str:
    """Creates the snapshot file `path` atomically, without changing the data directory. `wal_dir` is the
    value of etcd's --wal-dir. Identical directories produce identical snapshots. Returns a warning if the
    snapshot may lack the latest writes, and otherwise "". Raises SaveFailed."""
    data_dir = os.path.abspath(data_dir)
    output_dir = os.path.dirname(os.path.abspath(path))
    lock = -1
    try:
        with (
            tempfile.TemporaryDirectory(prefix=".kvctl-snapshot-", dir=output_dir) as temp_dir,
            lmdb_errors(output_dir),
        ):
            data_dir = _current_data(data_dir, wal_dir)
            files = member_dir.find(data_dir, wal_dir)
            if files is not None and files.has_database and files.has_log:
                lock = files.lock()
                etcd = member_dir.read(files)
                write_base(files.database, etcd, temp_dir, progress)
                if etcd.entries:
                    _replay(temp_dir, files, etcd, progress)
                source, warning = temp_dir, _later_writes(data_dir, etcd)
            elif os.path.exists(os.path.join(database_dir(data_dir), DATABASE)):
                lock = acquire(data_dir).lock_fd
                source = data_dir
                warning = (
                    f"{data_dir} was read without its write-ahead log: writes from the last seconds before the member "
                    "stopped may be missing. If the member can still be started, save a snapshot while it runs"
                )
            else:
                raise SaveFailed(f"{data_dir} is not a data directory of etcd or kvstore")
            _export(os.path.join(database_dir(source), DATABASE), temp_dir, path)
        return warning
    except EtcdIsRunning as error:
        raise SaveFailed(
            f"{error}; save a snapshot of the running etcd with --endpoints instead of --data-dir"
        ) from None
    except DataDirError as error:
        raise SaveFailed(str(error)) from None
    except (BadDatabase, BadLog) as error:
        raise SaveFailed(f"{data_dir}: {error}") from None
    except OSError as error:
        raise SaveFailed(f"{error.filename or path}: {error.strerror or error}") from None
    finally:
        if lock >= 0:
            os.close(lock)


def _current_data(data_dir: str, wal_dir: str) -> str:
    """Returns kvstore's directory inside `data_dir` if kvstore has taken over from etcd there, and otherwise
    `data_dir`. Raises SaveFailed if both servers have written since the takeover."""
    record, kvstore_dir = take_over.load_record(data_dir), take_over.kvstore_dir(data_dir)
    if record is None or record.phase is not Phase.SERVING:
        return data_dir
    files = member_dir.find(data_dir, wal_dir)
    if files is not None and files.has_database and (conflict := take_over.divergence(files, record)):
        raise SaveFailed(
            f"{data_dir} holds two histories, because etcd has written here since kvstore took its data over at "
            f"{record.taken_over}: {conflict}. To save kvstore's data, name the directory {kvstore_dir}; to save "
            "etcd's, move that directory aside"
        )
    return kvstore_dir


def _export(database: str, temp_dir: str, path: str) -> None:
    """Writes the snapshot in `temp_dir` and renames it to `path`. Raises SaveFailed if the database is corrupt."""
    temp_path = os.path.join(temp_dir, "snapshot")
    try:
        export_process.save(_with_all_tables(database, temp_dir), temp_path)
    except CORRUPTION_ERRORS as error:
        reason = f"{database} is corrupt ({error}); start the member so that it repairs itself, or restore a backup"
        # This may be the only copy of the data, and most of it is probably intact. Decoding corrupt data can
        # raise any exception.
        with contextlib.suppress(Exception):
            os.unlink(temp_path)
            export_process.save(database, temp_path, verify=False)
            move_into_place(temp_path, f"{path}.corrupt")
            reason += f". As a last resort, restore {path}.corrupt with --skip-hash-check; it contains the corrupt data"
        raise SaveFailed(reason) from None
    move_into_place(temp_path, path)


def _with_all_tables(database: str, temp_dir: str) -> str:
    """Returns `database`, or an upgraded copy in `temp_dir` if an early release wrote it and it lacks tables."""
    with (
        contextlib.suppress(lmdb.NotFoundError),
        contextlib.closing(open_environment(database, sync=False, read_only=True)) as env,
    ):
        open_tables(env, create=False)
        return database
    copy = shutil.copyfile(database, os.path.join(temp_dir, DATABASE))
    with contextlib.closing(open_environment(copy, sync=False)) as env:
        open_tables(env, create=True)
    return copy


def _replay(data_dir: str, files: EtcdFiles, etcd: EtcdMember, progress: Progress) -> None:
    """Applies the entries that are only in etcd's log to the database below `data_dir`. Raises SaveFailed if the result
    of an entry is uncertain."""
    machine = StateMachine(database_dir(data_dir), backend="sync", sync=False)
    try:
        entries = [translate(entry, MIN_LEASE_TTL_S) for entry in etcd.entries]  # a snapshot has no members
        if reason := tail.first_uncertain_entry(machine, entries):
            raise SaveFailed(
                f"{reason}: {tail.REMEDY}, and run the command again. If etcd cannot start, restore {files.database} "
                f"with --skip-hash-check; it lacks the last {len(entries)} log entries"
            )
        for done, entry in enumerate(entries, 1):
            while machine.applied_index < entry.index:
                machine.apply(entry.index, entry.term, entry.data)
            if not done % STEP_BULK_ITEMS:
                machine.turn()  # stores the changes so far, to limit the memory
                progress("log entries", done, len(etcd.entries))
        machine.flush()
    finally:
        machine.abandon()


def _later_writes(data_dir: str, etcd: EtcdMember) -> str:
    """Returns a warning that says where to find writes that etcd's files may lack, or "" if no write can be missing."""
    record = take_over.load_record(data_dir)
    if record is not None and record.phase is Phase.ELECTING and len(etcd.members) > 1:
        return (
            f"kvstore began to take this data over at {record.taken_over}, but never served it. If the other members "
            "have formed a cluster, they have later writes"
        )
    if len(etcd.members) == 1:
        return ""
    return (
        f"{data_dir} is from one of {len(etcd.members)} members, and its log ends at {etcd.log_end}. If another "
        "member's log ends in a higher term, or at a higher entry of the same term, use that member: only the most "
        "recent log has every acknowledged write"
    )
