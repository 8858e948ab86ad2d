"""Stops a member that cannot start or cannot continue, and tells the operator what is wrong and what to do.

A failed start raises MemberFailed. A member that is already serving calls fail(), which exits immediately.
"""

import asyncio
import errno
import os
import shlex
import sys
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import lmdb

from kvstore import log
from kvstore.member.commands import FromNewerMember
from kvstore.member.replication import repair
from kvstore.member.replication.recovery import OlderDataDirectory
from kvstore.member.server.startup.one_time import RESTARTED
from kvstore.member.settings.data_dir import DataDir
from kvstore.member.state.storage.backend import DatabaseDamaged
from kvstore.member.state.storage.process import CORRUPTION_ERRORS
from kvstore.member.state.storage.snapshot import BadSnapshot

REMOVED_TEXT = (
    "the member has been permanently removed from the cluster, and its data directory can no longer be used. "
    "To use this machine again, add it as a new member and start it with an empty directory"
)


_REPLACE_MEMBER = (
    "replace this member, with a new data directory. If it is the only one, save the contents of its database "
    "(`kvctl snapshot save FILE --data-dir DIR`), and restore that snapshot into a new data directory"
)
_THEN_RESTART = "and start the member again: nothing that it acknowledged is lost"
_ADVICE = {
    os.strerror(errno.ENOSPC): f"make room on the disk, {_THEN_RESTART}",
    os.strerror(errno.EDQUOT): f"make room, or raise the quota of this user on the disk, {_THEN_RESTART}",
    os.strerror(errno.ENOMEM): f"raise the member's memory limit, {_THEN_RESTART}",
    "out of memory": f"raise the member's memory limit, {_THEN_RESTART}",
    os.strerror(errno.EMFILE): (
        f"raise the limit of open files (`ulimit -n`, or LimitNOFILE= of the unit), {_THEN_RESTART}"
    ),
    os.strerror(errno.ENFILE): (
        f"raise the limit of open files of this machine (fs.file-max), {_THEN_RESTART}"
    ),
    os.strerror(errno.EACCES): (
        f"give the data directory to the user that kvstore runs as (`chown -R {os.geteuid()}`), {_THEN_RESTART}"
    ),
    os.strerror(errno.EROFS): (
        "the file system is mounted read-only, which Linux also does after a disk error "
        f"(check `dmesg`): make it writable, {_THEN_RESTART}"
    ),
    os.strerror(errno.EIO): (
        "the disk is failing (check `dmesg`): copy the data directory to another disk, and start the "
        f"member there. Only if it cannot be copied, {_REPLACE_MEMBER}"
    ),
    "write-ahead log is corrupt": _REPLACE_MEMBER,
    "MDB_MAP_FULL": "start the member with a larger --quota-backend-bytes",
    "MDB_": "the database is corrupt: replace this member, with a new data directory. If it is the only one, restore "
    "the last snapshot there (`kvctl snapshot restore`)",
}
"""The advice for the operator, keyed by a substring of the error message."""


def watch_database(loop: asyncio.AbstractEventLoop, path: str) -> None:
    """Restarts the member when any unexpected exception shows that its database is corrupt.

    Every such exception ends in log.unexpected() or in the event loop's handler, so no read can bypass the repair."""

    def check(error: BaseException | None) -> None:
        if isinstance(error, CORRUPTION_ERRORS):
            restart_for_repair(f"{path}: {error}")

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        check(context.get("exception"))
        loop.default_exception_handler(context)

    log.on_unexpected = check
    loop.set_exception_handler(handle)


def with_advice(reason: str) -> str:
    """Appends advice for the operator to the message of a known disk or file error."""
    # An error from services.bind() may have the same errno as a file error, but the advice does not apply to it.
    if reason.startswith("listen "):
        return reason
    return next((f"{reason}; {advice}" for part, advice in _ADVICE.items() if part in reason), reason)


class MemberFailed(Exception):
    """The member cannot start. The message is one line."""

    def __init__(self, reason: str, *, advice: str = "") -> None:
        """`advice` holds additional lines for the operator, which may include commands to copy."""
        super().__init__(reason)
        self.advice = advice


class DryRunFinished(Exception):
    """Ends a successful --dry-run. The message is the report."""


class RestartRequested(Exception):
    """Asks the process to replace itself with a new run of the same program. This returns the memory used for
    converting etcd's data to the operating system, which Python would otherwise not do."""


def bootstrapped_text(member_id: int, data_dir: str) -> str:
    return (
        f"member {member_id:x} has already been bootstrapped: its data directory is gone or is not {data_dir}. "
        "Restore the old directory, or remove the member from the cluster and add it as a new one"
    )


def lost_log_text(directory: DataDir) -> str:
    log_dir, data = os.path.realpath(directory.wal), directory.path
    return (
        f"{data} holds a member's data, but its write-ahead log is not in {log_dir}. If the log is on a separate disk, "
        "is it mounted? If the log is lost, remove the member from its cluster and add it as a new one; for a single "
        f"member, `kvctl snapshot save FILE --data-dir {data}` saves its database as a snapshot that you can restore"
    )


def fail(reason: str) -> None:
    """Exits the process immediately, so that nothing more is acknowledged."""
    log.fatal("member stopped", error=with_advice(reason))
    log.close()
    os._exit(1)


def restart_for_repair(reason: str) -> None:
    """Restarts the process immediately, so that it serves nothing more. The new process checks and repairs the
    database."""
    log.error("the database is corrupt: restarting to replace it", error=reason)
    log.close()
    os.execve(sys.executable, sys.orig_argv, {**os.environ, RESTARTED: "1"})


def storage_failed(database: str, problem: Exception) -> None:
    """Handles a failure of the storage: restarts the member if the database is corrupt, and otherwise exits."""
    if isinstance(problem, DatabaseDamaged):
        repair.mark(database, repair.UNWRITABLE)
        restart_for_repair(str(problem))
    fail(f"database: {problem}")


def restart_to_copy_database(database: str, quorum: Collection[int]) -> None:
    """Restarts a member whose state differs from that of the voters in `quorum`, so that the member replaces its
    database with a copy from one of those voters."""
    repair.mark(database, repair.DIFFERENT, quorum)
    restart_for_repair(f"{database}: it differs from the databases of a quorum of voters")


def unrepairable_text(reason: str) -> str:
    return (
        f"database: {reason}; it cannot be repaired, because no other member is known. If this member belongs to a "
        "cluster, name the others in --initial-cluster. If it is the only one, restore the archive or the last "
        "snapshot into a new data directory (`kvctl snapshot restore`)"
    )


def corrupt_history_text(reason: str, data_dir: str) -> str:
    return (
        f"database: {reason}; the current keys are intact, but their history or the audit log is not, and no other "
        "member is known. To keep them, restore the archive or a snapshot (`kvctl snapshot restore`). To continue "
        f"without what is corrupt, run `kvctl discard-history --data-dir {shlex.quote(os.path.abspath(data_dir))}` and "
        "start the member again"
    )


def call_or_fail(call: Callable[..., None], *arguments: Any) -> None:
    """Calls a function, and stops the member if it raises an exception."""
    try:
        call(*arguments)
    except Exception as error:
        fail_with(error)


def fail_on_error(call: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wraps a callback so that an exception in it stops the member."""
    return partial(call_or_fail, call)


def fail_with(problem: Exception) -> None:
    """Stops or restarts the member after an exception in replicating or applying commands. Such an exception affects
    more than one request: if the member continued, its data could diverge from that of the other members."""
    if isinstance(problem, FromNewerMember | OlderDataDirectory):
        fail(str(problem))
    # DatabaseDamaged and BadSnapshot report corruption in a snapshot that this member has received.
    if isinstance(problem, (*CORRUPTION_ERRORS, DatabaseDamaged, BadSnapshot)):
        restart_for_repair(str(problem))
    if isinstance(problem, lmdb.Error):
        fail(f"database: {problem}")
    if isinstance(problem, MemoryError):
        fail("out of memory")
    log.unexpected(problem)
    fail(f"internal error: {problem!r}")
