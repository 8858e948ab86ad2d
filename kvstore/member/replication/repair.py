"""Opens a member's database and log, and first replaces the database if it is corrupt, missing, stale or wrong.

There is a single repair path. Any code that detects a bad database restarts the member (server/fatal.py), and startup
runs this module before the member serves or votes. The member keeps its write-ahead log, and with it its vote and
everything that it has acknowledged. The new database is the first of the following candidates that is intact and has
applied every entry that precedes the log:

    1. a database rebuilt from the redundant data in the old file (state/storage/salvage.py)
    2. an empty database, if the log still begins with the first entry
    3. a copy from another member; any copy is committed state

If there is no other member, the current keys may still be recoverable without their history. Dropping the history loses
data, so the member only prepares such a database and stops. The operator installs it with discard_history(), or
restores a backup.

A database that differs from the quorum's may be intact and yet wrong, so it is replaced only by a copy from that
quorum. The old file stays untouched until its replacement has been checked.

Child processes, the network and the clock are accessed through the Host interface, so the simulator runs this same
code.
"""

import contextlib
import os
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple, Protocol

from kvstore import log
from kvstore.member.replication.recovery import Start, StateBehindLog, recover
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage import file_checksum, snapshot
from kvstore.member.state.storage.backend import DATABASE, DatabaseDamaged
from kvstore.member.state.storage.database_file import REPLACED
from kvstore.member.state.storage.process import CORRUPTION_ERRORS
from kvstore.member.wal.disk import Disk
from kvstore.member.wal.log import SEGMENT_BYTES, Wal
from kvstore.pb.etcdserverpb_pb2 import Member

UNWRITABLE: Final = ".unwritable"
"""The suffix of a marker file for a database that could not be written. The marker is needed because no
checksum covers LMDB's free list, so the checksums alone may not reveal the corruption."""
DIFFERENT: Final = ".different"
"""The suffix of a marker file for a database that differs from the quorum's. It lists the IDs of that quorum."""
WITHOUT_HISTORY: Final = ".without-history"
"""The suffix of the database that is prepared for discard_history()."""
PAUSES_S: Final = (1.0, 1.0, 2.0, 5.0, 10.0)
"""The pauses between rounds of asking all other members for a copy. The last one repeats."""


class Unrepairable(Exception):
    """No source has an intact database. Nothing was changed."""


class HistoryCorrupt(Unrepairable):
    """Only discard_history() can repair the database."""


class Host(Protocol):
    """What a repair needs from the process in which it runs."""

    def open_machine(self) -> StateMachine:
        """Opens and checks the database. Raises DatabaseDamaged."""

    def begin_repair(self) -> None:
        """Called before the search for a replacement, which may take a long time."""

    async def salvage(self, *, may_lose: bool) -> str:
        """Returns the path of a database that was rebuilt from the old file, or "" if the file is too corrupt.
        `may_lose` allows the history to be dropped. Raises OSError if disk space or memory runs out."""

    async def other_members(self) -> Sequence[Member]:
        """Returns the other members of the cluster, as far as they are known now."""

    async def fetch(self, member: Member) -> str:
        """Returns the path of a copy of a member's database, or "" if it sends none."""

    async def check(self, path: str) -> str:
        """Returns what is wrong with a copy, or "" if it is intact."""

    async def report_bad_copy(self, member: Member) -> None: ...

    async def sleep(self, seconds: float) -> None: ...


class Opened(NamedTuple):
    machine: StateMachine
    wal: Wal
    start: Start
    bad_sources: set[int]
    """The members that have sent a corrupt copy and must still be told so with the message BAD_COPY. A member that
    receives this message stops to repair itself, so the caller sends the message only after this member has rejoined
    the cluster."""


def mark(database: str, suffix: str, sources: Collection[int] = ()) -> None:
    """Writes a marker file, which makes the next start replace the database. `sources` are the IDs of the members to
    copy from."""
    with open(database + suffix, "w") as file:
        file.write(" ".join(f"{member_id:x}" for member_id in sorted(sources)))


async def open_state(
    host: Host, directory: str, wal_directory: str, disk: Disk, segment_bytes: int = SEGMENT_BYTES
) -> Opened:
    """Returns the member's state and log. Waits for a copy if one is needed. Raises Unrepairable, WalError and
    OSError."""
    database, bad_sources = os.path.join(directory, DATABASE), set[int]()
    _delete(database + WITHOUT_HISTORY)  # left by an earlier repair, and outdated once the member serves
    while True:
        try:
            if os.path.exists(database + DIFFERENT):
                raise DatabaseDamaged(f"{database}: it differs from the databases of a quorum of voters")
            if os.path.exists(database + UNWRITABLE):
                raise DatabaseDamaged(f"{database}: it could not be written")
            machine = host.open_machine()
            try:
                return Opened(
                    machine, *recover(wal_directory, disk, machine, segment_bytes=segment_bytes), bad_sources
                )
            except BaseException:
                machine.abandon()
                raise
        except StateBehindLog as gap_error:
            reason = f"{database} is missing or older than the write-ahead log: {gap_error}"
        except (DatabaseDamaged, *CORRUPTION_ERRORS) as error:
            reason = str(error)
        log.error("the database is damaged and will be replaced", error=reason)
        host.begin_repair()
        try:
            # Recovering without a state reveals the index after which the log begins.
            wal, _ = recover(wal_directory, disk, None, segment_bytes=segment_bytes)
            wal.close()
            base_index = 0
        except StateBehindLog as gap_error:
            base_index = gap_error.base_index
        await _Repair(host, database, base_index, bad_sources).run(reason)


class _Repair:
    """One replacement of a database, by a file that has at least the entries up to `base_index`."""

    def __init__(self, host: Host, database: str, base_index: int, bad_sources: set[int]) -> None:
        self._host = host
        self._database = database
        self._base_index = base_index
        self._bad_sources = bad_sources
        self._quorum: set[int] | None = None
        """If the database differs from the others, the IDs of the members whose databases agreed. The set is empty if
        the leader runs a version that does not send these IDs."""
        with contextlib.suppress(FileNotFoundError), open(database + DIFFERENT) as file:
            self._quorum = {int(word, 16) for word in file.read().split()}

    async def run(self, reason: str) -> None:
        host, database = self._host, self._database
        resource_error: OSError | None = None
        if self._quorum is None:
            try:
                if self._reaches_log(path := await host.salvage(may_lose=False)):
                    return _install(
                        database, path, "replaced the damaged database from the redundant data in it"
                    )
            except OSError as error:  # the other lossless sources may need less disk space or memory
                log.warn("the repair failed", error=str(error))
                resource_error = error
            if not self._base_index:
                return _install(database, "", "the state is rebuilt from the log")
        if path := await self._fetch_copy():
            return _install(
                database, path, "replaced the damaged database by a copy from another member", is_copy=True
            )
        if resource_error is not None:
            raise resource_error
        if self._reaches_log(path := await host.salvage(may_lose=True)):
            os.replace(path, database + WITHOUT_HISTORY)
            raise HistoryCorrupt(reason)
        raise Unrepairable(reason)

    def _reaches_log(self, path: str) -> bool:
        """Returns whether the database at `path` leaves no gap before the log. Deletes the file if there is a gap."""
        if path and snapshot.read_applied(path).entry_index < self._base_index:
            _delete(path, path + file_checksum.SUFFIX)
            return False
        return bool(path)

    async def _fetch_copy(self) -> str:
        """Returns the path of an intact copy, or "" if there is no other member. Retries indefinitely otherwise."""
        host, rounds = self._host, 0
        while sources := self._sources(await host.other_members()):
            for member in sources:
                if not (path := await host.fetch(member)):
                    continue
                if problem := await host.check(path):
                    log.warn(
                        "the copy is damaged; trying another member", peer=f"{member.ID:x}", error=problem
                    )
                    self._bad_sources.add(member.ID)
                    _delete(path)
                elif self._reaches_log(path):
                    self._bad_sources.discard(member.ID)
                    return path
            # No member had an intact copy. Tell the members with a corrupt one, so that they repair themselves.
            for member in sources:
                if member.ID in self._bad_sources:
                    await host.report_bad_copy(member)
                    self._bad_sources.remove(member.ID)
            log.warn(
                "no member has sent an intact copy of the database; retrying. Start the other members, or if their "
                "data is lost too, restore the cluster from a backup",
                peers=[f"{member.ID:x}" for member in sources],
            )
            await host.sleep(PAUSES_S[min(rounds, len(PAUSES_S) - 1)])
            rounds += 1
        return ""

    def _sources(self, members: Sequence[Member]) -> list[Member]:
        """Returns the members to ask, in order."""
        voters = [member for member in members if not member.isLearner]
        if self._quorum is None:
            return voters + [member for member in members if member.isLearner]
        return [member for member in members if member.ID in self._quorum] or voters


def discard_history(directory: str) -> bool:
    """Installs the database that a stopped member has prepared without its history, and returns whether there was one.
    The caller must hold the lock of the data directory. Raises OSError and BadSnapshot."""
    database = os.path.join(directory, DATABASE)
    is_prepared = os.path.exists(database + WITHOUT_HISTORY)
    if is_prepared:
        _replace(database, database + WITHOUT_HISTORY)
    return is_prepared


def _install(database: str, path: str, message: str, *, is_copy: bool = False) -> None:
    _replace(database, path, is_copy=is_copy)
    log.warn(message, damaged=database + REPLACED)


def _replace(database: str, path: str, *, is_copy: bool = False) -> None:
    """Replaces the database with the file `path`, or deletes it if `path` is "". Keeps the old file for inspection."""
    kept_path = database + REPLACED
    _delete(kept_path, database + file_checksum.SUFFIX)
    with contextlib.suppress(FileNotFoundError):
        os.link(database, kept_path)
    if path:
        snapshot.install(os.path.dirname(database), path, is_copy=is_copy)
    else:
        _delete(database, database + "-lock", database + snapshot.UNCONFIRMED)
    _delete(database + UNWRITABLE, database + DIFFERENT)


def _delete(*paths: str) -> None:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
