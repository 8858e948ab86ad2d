"""Simulated clusters that write to an archive in memory.

The state machine, the write-ahead log, the writer, maintenance and restores are real. Raft, the clocks, the processes
and the storage service are simulated. Each cluster remembers its state after every entry. These states are the model
that restores are compared with.

A history is one directory of the archive. True time is the world's clock, from which a cluster's wall clock can
differ.
"""

import contextlib
import io
import shutil
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from kvstore.backup import archive as archive_module
from kvstore.backup.archive import Archive
from kvstore.backup.point_in_time import Moment, replayed
from kvstore.backup.restore import Choices, restore
from kvstore.member.archive import checkpoints
from kvstore.member.archive.lineage import KeyRequired
from kvstore.member.archive.log_tail import LogGap
from kvstore.member.archive.maintenance import Maintenance
from kvstore.member.archive.repository import Repository
from kvstore.member.archive.stores import NotFound, StoreFailed
from kvstore.member.archive.tracker import Observation, Tracker
from kvstore.member.archive.writer import Environment, Task, Writer
from kvstore.member.commands import Kind, authors_command, encode_batch
from kvstore.member.settings.data_dir import DataDir
from kvstore.pb.etcdserverpb_pb2 import PutRequest, RangeRequest, RangeResponse
from kvstore.shared.author import NOBODY
from raft import Entry, HardState, SnapshotMeta
from tests.support.fixtures.archived_log import Log
from tests.unit.archive.old_member import OldWriter
from tests.unit.backup.round_trip import settings_for
from tests.unit.state.harness import open_machine
from tests.unit.wal.reference_run import CONF, batch_of

START_MS = 1_797_775_390_000  # 2026-12-20T14:03:10Z


class MemoryStore:
    """An archive store in memory, with a hook for injecting faults."""

    def __init__(self):
        self.files = {}
        self.before_request = lambda verb, path: None
        """This hook runs before each request. It may raise StoreFailed, or change the archive as if the request were
        slow."""
        self.visible = ""
        """A listing of the whole archive has only the paths with this prefix."""

    def list(self, directory=""):
        self.before_request("list", directory)
        return [
            (path, len(data))
            for path, data in self.files.items()
            if path.startswith(directory or self.visible)
        ]

    def write(self, path, parts):
        data = b"".join(parts)
        self.before_request("write", path)
        self.files[path] = data
        self.before_request("written", path)  # The response can be lost too.

    @contextlib.contextmanager
    def open(self, path):
        self.before_request("open", path)
        if path not in self.files:
            raise NotFound(path)
        yield io.BytesIO(self.files[path])

    def delete(self, path):
        self.before_request("delete", path)
        self.files.pop(path, None)

    def remove_unfinished(self, directory):
        pass


@dataclass(frozen=True)
class State:
    revision: int
    keys: tuple
    leases: tuple
    users: tuple


def state_of(machine):
    response = RangeResponse.FromString(machine.reads.range(RangeRequest(key=b"\0", range_end=b"\0"))[1])
    keys = tuple((kv.key, kv.value, kv.mod_revision, kv.lease) for kv in response.kvs)
    leases = tuple(lease for lease in range(1, 4) if machine.lessor.get(lease) is not None)
    return State(machine.revision, keys, leases, tuple(sorted(machine.auth.users)))


def restored_state(moment):
    with (
        tempfile.TemporaryDirectory() as directory,
        replayed(moment, directory, lambda *_: None) as (machine, _),
    ):
        return state_of(machine)


def put(cluster, value, key=b"key"):
    cluster.write((Kind.PUT, PutRequest(key=key, value=value)))


class World:
    """An archive, true time, and the clusters that write to the archive. By default the archive is in memory."""

    def __init__(self, directory, rng, store=None, url="file:///memory"):
        self.directory = Path(directory)
        self.rng = rng
        self.store = store or MemoryStore()
        self.url = url
        self.now_ms = 0
        self.clusters = []
        self._path_count = 0

    def path(self):
        """Returns an unused path in the world's directory."""
        self._path_count += 1
        return self.directory / str(self._path_count)

    def archive(self, keys=(), history=""):
        """Returns the archive as a restore sees it, with these encryption keys and an optional history ID."""
        files = []
        for key in keys:
            files.append(str(self.directory / f"{key.hex()}.key"))
            Path(files[-1]).write_text(key.hex())
        return Archive(self.url, files, history)

    @contextlib.contextmanager
    def running(self):
        """Makes restores read the world's store, and destroys all clusters on exit."""
        open_store = archive_module.open_store
        if isinstance(self.store, MemoryStore):
            archive_module.open_store = lambda url, **options: self.store
        try:
            yield self
        finally:
            archive_module.open_store = open_store
            for cluster in self.clusters:
                cluster.destroy()

    def start(self, **settings):
        """Starts a store on an empty volume."""
        directory = self.path()
        (directory / "db").mkdir(parents=True)
        return Cluster(self, directory, open_machine(directory / "db"), **settings)

    def start_restored(self, moment: Moment, **settings):
        directory = self.path()
        restore(moment, settings_for(directory), Choices())
        parent = DataDir(str(directory), lock_fd=-1).restored_from()
        return Cluster(
            self, directory, open_machine(directory / "member" / "db"), restored_from=parent, **settings
        )

    def start_copy(self, original, **settings):
        """Starts a store on a copy of another cluster's data directory."""
        directory = self.path()
        (directory / "db").mkdir(parents=True)
        original.machine.flush()
        shutil.copy(original.machine.database.path, directory / "db")
        return Cluster(self, directory, open_machine(directory / "db"), copy_of=original, **settings)


class Archiver:
    """The writer and the maintenance of one archiver process."""

    def __init__(self, cluster):
        world = cluster.world
        environment = Environment(
            log=lambda level, message, **fields: cluster.logged.append((level, message, fields)),
            now=lambda: world.now_ms / 1000,
            wall_s=lambda: cluster.wall_ms / 1000,
            new_id=lambda: f"{world.rng.getrandbits(64):016x}",
        )
        task = cluster.task
        self.writer = (
            OldWriter(cluster)
            if cluster.is_old
            else Writer(task, Repository(world.store, cluster.keys), environment)
        )
        self.maintenance = Maintenance(task, Repository(world.store, cluster.keys), environment, cluster.copy)


class Cluster:
    """A simulated cluster: one state machine and log, and the archivers of its current and its deposed leader."""

    def __init__(
        self,
        world,
        directory,
        machine,
        *,
        keys=(),
        retention_s=0.0,
        restored_from="",
        copy_of=None,
        is_old=False,
    ):
        self.world, self.directory, self.machine = world, directory, machine
        self.keys = tuple(keys)
        self.is_old = is_old
        """Whether the leader runs a release that writes archive format 1."""
        self.log = Log(directory)
        self.task = Task(
            url="",
            key_file="",
            retention_s=retention_s,
            name=f"store{len(world.clusters)}",
            cluster_id=0xC1,
            data_ids=copy_of.task.data_ids if copy_of else (world.rng.getrandbits(63),),
            restored_from=restored_from,
            log=self.log.directory,
            database="",
            map_bytes=0,
            spool=str(directory),
        )
        self.term = copy_of.term if copy_of else machine.applied_term
        self.offset_ms = copy_of.offset_ms if copy_of else 0
        self.states = dict(copy_of.states) if copy_of else {machine.applied_index: state_of(machine)}
        """The state after each entry."""
        self.written_at = dict(copy_of.written_at) if copy_of else {}
        """The wall-clock time at which each entry with commands was acknowledged."""
        self.unstamped = set()
        """The entries whose proposal time is missing or comes from a wrong clock."""
        self.applied_at_ms = {}
        """The true time of each entry."""
        self.entries = list(copy_of.entries) if copy_of else []
        self.histories = set()
        """The IDs of the histories that this cluster has written to."""
        self.logged = []
        self.errors = []
        self.tracker = Tracker()
        self.archiver = self.deposed = None
        self.is_alive = True
        base = min(self.states)
        snapshot = SnapshotMeta(base, 1, CONF) if base else None
        self.log.wal.append(batch_of(*self.entries, hard_state=HardState(self.term, 0, 0), snapshot=snapshot))
        world.clusters.append(self)
        self.elect()

    @property
    def wall_ms(self):
        return START_MS + self.world.now_ms + self.offset_ms

    @property
    def index(self):
        return self.machine.applied_index

    @property
    def history(self):
        session = self.archiver.writer.session
        return session and session.history_id

    def behind_s(self):
        self.tracker.set_restorable(self.archiver.writer.restorable)
        return self.tracker.behind_s(self.index, self.world.now_ms / 1000)

    def copy(self, path):
        """Writes a base snapshot. Returns its index, term, revision and number of keys."""
        return *self.machine.database.snapshot_to(path), len(self.states[self.machine.durable_index].keys)

    def _append(self, data):
        entry = Entry(self.index + 1, self.term, data)
        self.entries.append(entry)
        self.log.wal.append(batch_of(entry, hard_state=HardState(self.term, 0, 0)))
        while self.index < entry.index:
            self.machine.apply(entry.index, entry.term, data)
        self.states[entry.index] = state_of(self.machine)
        self.applied_at_ms[entry.index] = self.world.now_ms

    def write(self, *commands, author_skew_ms=0, observed=True):
        """Commits one entry. `author_skew_ms` shifts its proposal time, and None omits that time. Unless `observed` is
        true, the archiver is not told about the entry."""
        if observed:
            self.tick()
        self.world.now_ms += 10
        authors = b"" if author_skew_ms is None else authors_command([NOBODY], self.wall_ms + author_skew_ms)
        encoded = [(kind, request.SerializeToString()) for kind, request in commands]
        origin = self.task.data_ids[0]
        self._append(
            encode_batch(encoded, origin=origin, incarnation=1, sequence=self.index + 1, authors=authors)
        )
        self.written_at[self.index] = self.wall_ms
        if author_skew_ms != 0:
            self.unstamped.add(self.index)
        self.world.now_ms += 10
        if observed:
            self.tick()

    def tick(self):
        """Tells the archiver what has been applied, as the class Archiving does in a member."""
        now, machine = self.world.now_ms / 1000, self.machine
        self.tracker.applied(self.index, now)
        has_clock_jumped = self.tracker.detect_clock_jump(self.wall_ms, now)
        self.archiver.writer.observe(
            Observation(
                last=self.index,
                term=machine.applied_term,
                revision=machine.revision,
                key_count=machine.keyspace.key_count,
                stored=machine.durable_index,
                after_ms=self._ticked_ms,
                time_ms=self.wall_ms,
                clock_jumped=has_clock_jumped,
                confirmed=None if has_clock_jumped else (now, self.wall_ms),
                checkpoints=checkpoints.observed(machine),
            )
        )
        self._ticked_ms = self.wall_ms

    def elect(self, *, restart=False, **changes):
        """Starts a new term and archiver. After a restart, nothing is known about the previous leader's clock."""
        if self.deposed is not None:
            self.deposed.writer.close()
        self.deposed = self.archiver
        if restart:
            self.tracker = Tracker()
        self.keys = tuple(changes.pop("keys", self.keys))
        self.is_old = changes.pop("is_old", self.is_old)
        self.task = replace(self.task, **changes)
        self.world.now_ms += 10
        self.term += 1
        self._append(b"")
        self.archiver, self._ticked_ms = Archiver(self), 0
        self.tick()

    def trim_log(self):
        """Commits entries that no archiver sees, and discards the log up to them."""
        for _ in range(3):
            self.write((Kind.PUT, PutRequest(key=b"filler", value=bytes(8000))), observed=False)
        self.machine.flush()
        self.log.wal.release(self.index)

    @contextlib.contextmanager
    def _failures(self):
        try:
            yield
        except (StoreFailed, KeyRequired, LogGap) as error:
            self.errors.append(error)

    def upload(self, archiver=None, *, is_final=False):
        """Runs an archiver's writer until it has nothing more to upload. Failures are added to `errors`."""
        writer = (archiver or self.archiver).writer
        with self._failures():
            while writer.write(is_final=is_final):
                pass
        if writer.session is not None:
            self.histories.add(writer.session.history_id)

    def maintain(self, *steps):
        """Runs these methods of Maintenance until one fails."""
        session = self.archiver.writer.session
        with self._failures():
            for step in steps if session is not None and not self.is_old else ():
                getattr(self.archiver.maintenance, step)(session)

    def settle(self):
        """Runs the archiver until it has finished all the work that it can do."""
        self.machine.flush()
        for _ in range(3):
            self.world.now_ms += 10
            self.tick()
            self.upload()
            self.maintain("inspect", "take_base", "inspect")
        self.world.now_ms += 10
        self.tick()
        self.upload(is_final=True)

    def destroy(self):
        if self.is_alive:
            self.is_alive = False
            for archiver in filter(None, (self.archiver, self.deposed)):
                archiver.writer.close()
            self.log.wal.close()
            self.machine.abandon()
