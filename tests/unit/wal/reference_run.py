"""A reference run of the write-ahead log, and a check of a log that was recovered after any part of that run.

A release deletes old segments. A seal is a frame that proves that the frame before it was completely written.
"""

from dataclasses import dataclass, field, replace
from random import Random

from kvstore.member.wal.log import Batch, Wal, WalMetadata
from raft.log import Entry, EntryKind, HardState
from raft.types import ConfState, SnapshotMeta
from tests.unit.wal.simulated_disk import SimulatedDisk

METADATA = WalMetadata(
    cluster_id=0xC1, member_id=0xA1, data_id=0xDEADBEEF12345678, created_ms=1_700_000_000_000
)
CONF = ConfState(voters=(1, 2, 3), learners=(4,))
DIRECTORY = "/wal"


@dataclass
class Model:
    """The content that has been acknowledged so far. Entries up to `released` may be missing."""

    incarnation: int = 0
    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta | None = None
    base: tuple[int, int] = (0, 0)
    entries: list[Entry] = field(default_factory=list)
    released: int = 0

    @property
    def last_index(self):
        return self.entries[-1].index if self.entries else self.base[0]

    def after(self, hard_state, snapshot, entries):
        new = replace(self, entries=list(self.entries), hard_state=hard_state or self.hard_state)
        if snapshot is not None:
            new.snapshot, new.base, new.entries = snapshot, (snapshot.index, snapshot.term), []
        if entries:
            new.entries = [entry for entry in new.entries if entry.index < entries[0].index] + entries
        return new


@dataclass
class Step:
    hard_state: HardState | None = None
    snapshot: SnapshotMeta | None = None
    entries: list[Entry] = field(default_factory=list)
    release: int = 0  # the index up to which the log is released; 0 for other steps
    seal: bool = False


def plan(seed, count):
    """Returns random steps, in an order that Raft could cause: appends, conflicts, snapshots, seals and releases."""
    rng = Random(seed)
    model, steps, term = Model(), list[Step](), 1
    for _ in range(count):
        choice = rng.random()
        if choice < 0.08 and model.hard_state.commit > 3:
            steps.append(Step(release=rng.randint(1, model.hard_state.commit)))
            continue
        if choice < 0.16:
            steps.append(Step(seal=True))
            continue
        if choice < 0.22:
            index = model.last_index + rng.randint(1, 5)
            snapshot = SnapshotMeta(index, term, CONF)
            step = Step(HardState(term, rng.randint(0, 3), index), snapshot)
        else:
            first = model.last_index + 1
            if choice < 0.4 and model.last_index > model.hard_state.commit:
                term += 1
                first = rng.randint(model.hard_state.commit + 1, model.last_index)
            kinds = [EntryKind.NORMAL, EntryKind.CONFIG]
            entries = [
                Entry(first + i, term, rng.randbytes(rng.choice([0, 3, 40, 700])), rng.choice(kinds))
                for i in range(rng.randint(1, 4))
            ]
            commit = rng.randint(model.hard_state.commit, first - 1)
            step = Step(HardState(term, rng.randint(0, 3), commit), entries=entries)
        model = model.after(step.hard_state, step.snapshot, step.entries)
        steps.append(step)
    return steps


def execute(disk, steps, promised, segment_bytes=4096):
    """Runs the steps, and keeps two models in `promised`: the durable content, and the content after the write in
    progress. Recovery may find either."""
    wal = Wal.create(DIRECTORY, METADATA, CONF, disk, segment_bytes)
    promised[:] = [Model(incarnation=1)] * 2
    for step in steps:
        current = promised[0]
        if step.release:
            promised[1] = promised[0] = replace(current, released=max(current.released, step.release))
            wal.release(step.release)
        elif step.seal:
            wal.seal()
        else:
            promised[1] = current.after(step.hard_state, step.snapshot, step.entries)
            wal.append(batch_of(*step.entries, hard_state=step.hard_state, snapshot=step.snapshot))
            promised[0] = promised[1]
    wal.close()


def new_log(segment_bytes=4096):
    """Creates an empty log on a new simulated disk. Returns the disk and the log."""
    disk = SimulatedDisk()
    return disk, Wal.create(DIRECTORY, METADATA, CONF, disk, segment_bytes)


def batch_of(*entries, hard_state=None, snapshot=None):
    batch = Batch()
    batch.add(hard_state, snapshot, list(entries))
    return batch


def matches_model(recovered, model):
    """Returns whether a recovered log has the content that the model expects."""
    if (recovered.metadata, recovered.conf_state) != (METADATA, CONF):
        return False
    if (recovered.hard_state, recovered.snapshot) != (model.hard_state, model.snapshot):
        return False
    if recovered.last_index != model.last_index or recovered.base_index > max(model.released, model.base[0]):
        return False
    expected_entries = [entry for entry in model.entries if entry.index > recovered.base_index]
    return recovered.entries == expected_entries and recovered.incarnation > model.incarnation


def recover_and_check(disk, promised, where):
    """Checks that the log recovers to one of the `promised` models and accepts appends. `where` labels failures."""
    if not promised:  # the power cut came before create() returned
        if Wal.exists(DIRECTORY, disk):
            Wal.open(DIRECTORY, disk, 4096)
        return
    wal, recovered = Wal.open(DIRECTORY, disk, 4096)
    assert any(matches_model(recovered, model) for model in promised), (
        f"{where}: found {recovered}, promised {promised}"
    )
    entry = Entry(recovered.last_index + 1, recovered.hard_state.term + 1, b"after the crash")
    wal.append(batch_of(entry, hard_state=HardState(entry.term, 1, recovered.hard_state.commit)))
    wal.close()
    wal, reopened = Wal.open(DIRECTORY, disk, 4096)
    wal.close()
    assert reopened.entries == [*recovered.entries, entry], where
    assert reopened.incarnation == recovered.incarnation + 1, where
