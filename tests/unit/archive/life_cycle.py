"""A model-based test of the archive's whole life cycle: python -m tests.unit.archive.life_cycle [SEEDS [FIRST]]

A store is the data of one cluster over its lifetime. A history is one directory of the archive, and holds base
snapshots and log segments. A store can have several histories. A position is a history ID with a log index. An old
leader is a leader that runs a release that writes archive format 1.

Invariants:
  1. A restore returns exactly the model's state for its target, or fails for a reason that is true.
  2. A restore never chooses between stores.
  3. After an inspection, the lag metric is 0 exactly if the current state can be restored. With working storage, it
     reaches 0.
  4. Cleanup deletes nothing that kvstore did not write, or that a position within the retention period needs.
  5. Files contain no token, and a store that has written an encrypted file never writes plaintext again.
  6. A store keeps its first ID through upgrades, returns of an old leader, key changes and retention. A restore can
     use any of the store's IDs to reach the newest state and every retained position, revision and time.
  7. A member that lacks the key of the store's newest file changes nothing.
  8. If a time cannot be restored, the advice in the error does not lead to a write that was made after that time.

Which positions are restorable is computed here from the file names and the injected faults, independently of the
product's planning.
"""

import contextlib
import io
import os
import random
import sys
import tempfile
import traceback
import zlib
from collections import Counter
from functools import partial
from unittest import mock

from kvstore.backup.archive import NotArchived
from kvstore.backup.point_in_time import Moment, Position, replayed, save
from kvstore.backup.restore import RestoreFailed
from kvstore.member.archive import layout, maintenance
from kvstore.member.archive.format import LENGTH, decode, key_id
from kvstore.member.archive.repository import Repository
from kvstore.member.archive.store_ids import HANDOVER_MS
from kvstore.member.archive.stores import StoreFailed
from kvstore.member.commands import Kind
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import LeaseExpire, TokenGrant
from tests.unit.archive.world import World, state_of

HOUR_MS = 3_600_000
TOKEN = "SECRETtokenABCDE"
FOREIGN = {"postgres/dump.sql.part": b"data", "0123456789abcdef/notes.txt": b"data"}
STEPS = 70
# Each schedule draws the weight of each fault from these choices.
FAULT_WEIGHTS = {
    "outage": (0, 3),
    "damage": (0, 3),
    "jump": (0, 0, 3),
    "change_keys": (0, 2),
    "new_store": (0, 2),
    "copy": (0, 0, 0, 1),
}
UPGRADE_WEIGHTS = {"upgrade": 8, "change_keys": 1, "damage": 0, "jump": 0, "new_store": 0, "copy": 0}
"""The weights for a store that begins in format 1, which cannot detect every kind of damage or clock jump."""


def random_commands(rng, term=1):
    """Yields the commands of one entry. Most commands create one revision, some none, and a lease expiry can create
    several."""
    keys = [b"a", b"b", b"c", *(b"k" * size for size in (500, 501, 2000)), b"k" * 501 + b"1"]
    for _ in range(rng.randint(1, 6)):
        # p: put, d: delete, g: grant a lease, l: put with a lease, e: expire leases
        kind, lease = rng.choice("pppdgle"), rng.randint(1, 3)
        if kind == "p":
            yield Kind.PUT, pb.PutRequest(key=rng.choice(keys), value=b"%d" % rng.randrange(10**6))
        elif kind == "d":
            yield Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"a", range_end=b"c")
        elif kind == "g":
            yield Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=lease, TTL=60)
        elif kind == "l":
            yield Kind.PUT, pb.PutRequest(key=b"of/%d" % lease, value=b"x", lease=lease)
        else:
            yield Kind.LEASE_EXPIRE, LeaseExpire(term=term, IDs=[1, 2, 3])


def is_format_1(path):
    return layout.FORMAT_1_ID.match(path) is not None


class LifeCycle:
    """One random schedule of writes, archiver work, faults and restores, with the checks of the invariants.

    `actor` is the cluster whose archiver is running, or None during a restore. `while_reading` is a function that may
    run once in the middle of a restore.
    """

    def __init__(self, world):
        self.world, self.rng, self.files = world, world.rng, world.store.files
        self.files.update(FOREIGN)
        world.store.before_request = self.before_request
        self.counts = Counter()
        self.trace = []
        self.all_keys = [self.rng.randbytes(32) for _ in range(3)]
        self.key_of, self.write_times_ms, self.corrupted_paths = {}, {}, set()
        """The key ID and the true time of writing for each path, and the paths that were corrupted."""
        self.time_targets = []
        """Times between writes that restores use as targets, as (cluster, wall-clock time, last index at that
        time).
        """
        self.with_bad_clock, self.copied, self.with_lost_files = set(), set(), set()
        """Three sets of clusters: those with an unreliable clock, those that share a copied data directory, and those
        whose history has lost files."""
        self.failure_rate, self.actor, self.while_reading = 0.0, None, None
        self.skews_ms = self.rng.choice([[0], [0], [0, 0, 0, None, HOUR_MS, -HOUR_MS]])
        self.is_upgrading = self.rng.random() < 0.25
        self.may_downgrade = True
        self.start(partial(world.start, is_old=self.is_upgrading))

    # The storage service

    def before_request(self, verb, path):
        if verb == "written":
            self.check_new_file(path)
        if self.actor is not None and self.rng.random() < self.failure_rate:
            raise StoreFailed("503 Slow Down")
        if verb in ("write", "delete"):
            assert self.actor is not None, "a restore modified the archive"
        if verb == "delete":
            self.check_deletion(path)
        if verb == "open" and self.while_reading and self.rng.random() < 0.3:
            step, self.while_reading = self.while_reading, None
            step()

    @contextlib.contextmanager
    def acting(self, cluster):
        self.actor = cluster
        try:
            yield
        finally:
            self.actor = None

    def check_new_file(self, path):
        data = self.files[path]
        self.corrupted_paths.discard(path)
        if is_format_1(path):  # Only old leaders write format 1, and they all use the same key.
            self.key_of[path] = self.old_key_id
            self.write_times_ms[path] = self.world.now_ms
            return
        header, _ = decode(io.BytesIO(data).read, path, ())
        history = path.partition("/")[0]
        earlier = {key for other, key in self.key_of.items() if other.startswith(history)}
        assert all(bool(key) == bool(header.key_id) for key in earlier), (
            "a history mixes plaintext and encryption"
        )
        if not header.key_id and self.actor not in self.with_lost_files:
            encrypted = {other.partition("/")[0] for other in self.files if self.key_of.get(other)}
            is_deposed = bool(self.actor.keys)
            assert is_deposed or not encrypted & self.actor.histories, (
                "an encrypted store continues in plaintext"
            )
        self.key_of[path], self.write_times_ms[path] = header.key_id, self.world.now_ms
        # Base snapshots are not searched for tokens. In this test LMDB shares a heap with the tokens, but in a member
        # it does not. The first block starts after the 8 bytes of the magic number.
        offset = 8
        while not header.key_id and path.endswith(".log") and (size := LENGTH.unpack_from(data, offset)[0]):
            assert TOKEN.encode() not in zlib.decompress(data[offset + 4 : offset + 4 + size]), (
                "a token was archived"
            )
            offset += 4 + size

    def check_deletion(self, path):
        assert path not in FOREIGN, "a foreign file was deleted"
        history, actor = path.partition("/")[0], self.actor
        if history == actor.history or path not in self.files:
            return
        self.counts["ancestor files deleted"] += 1
        assert history in self.ancestors(actor), "another store's file was deleted"
        history_files = [other for other in self.files.keys() - FOREIGN.keys() if other.startswith(history)]
        idle_ms = self.world.now_ms - max(self.write_times_ms[other] for other in history_files)
        for cluster in {actor, *self.writers(history)} - self.copied:
            assert 0 < cluster.task.retention_s * 1000 <= idle_ms, "an ancestor was deleted too early"

    def writers(self, history):
        """Returns the clusters that have written to a history."""
        return [cluster for cluster in self.world.clusters if history in cluster.histories]

    def ancestors(self, cluster):
        """Returns the histories of the cluster, of its copies, and of the clusters that it was restored from."""
        family = [other for other in self.world.clusters if other.task.data_ids == cluster.task.data_ids]
        histories = set().union(*(other.histories for other in family))
        for parent in {other for member in family for other in self.writers(member.task.restored_from)}:
            histories |= self.ancestors(parent)
        return histories

    def restorable(self, history, keys):
        """Returns the indexes that intact, decryptable files can restore, and the last index that any file covers.
        Also sets `replayable`."""
        key_ids = {key_id(key) for key in keys} or {""}
        restorable_indexes, segments, last = set(), [], 0
        self.replayable = set()
        """The entries that can be replayed, as opposed to states that only a base snapshot has."""
        for path in self.files.keys() - FOREIGN.keys():
            if path.startswith(history):
                numbers = [int(part, 16) for part in path.partition("/")[2].partition(".")[0].split("-")]
                last = max(last, numbers[path.endswith(".log")])
                if path not in self.corrupted_paths and self.key_of[path] in key_ids:
                    if path.endswith(".base"):
                        restorable_indexes.add(numbers[0])
                    elif path.endswith(".log"):
                        segments.append(numbers[:2])
        for first, end in sorted(segments):
            if starts := [index for index in range(first - 1, end) if index in restorable_indexes]:
                restorable_indexes.update(range(starts[0], end + 1))
                self.replayable.update(range(starts[0] + 1, end + 1))
        return restorable_indexes, last

    # Steps

    def start(self, start_cluster, *arguments, keys=None):
        keys = self.rng.choice([(), (), self.all_keys[:1]]) if keys is None else keys
        cluster = start_cluster(
            *arguments, keys=keys, retention_s=self.rng.choice([0.0, 3600.0, 3600.0, 7200.0])
        )
        if cluster.is_old:
            self.old_key_id = key_id(keys[0]) if keys else ""
        if self.rng.random() < 0.8:
            with self.acting(cluster):
                cluster.settle()
        return cluster

    def run(self):
        weights = {"write": 24, "upload": 16, "maintain": 7, "wait": 7, "elect": 5, "finish_deposed": 3}
        weights |= {"check_metric": 5, "restore": 14, "check_ids": 3, "trim": 2}
        # Each schedule has only some kinds of faults, so that many restores can succeed.
        for fault, choices in FAULT_WEIGHTS.items():
            weights[fault] = self.rng.choice(choices)
        if self.is_upgrading:
            weights |= UPGRADE_WEIGHTS
        for step in self.rng.choices(list(weights), list(weights.values()), k=STEPS):
            cluster = self.rng.choice([candidate for candidate in self.world.clusters if candidate.is_alive])
            self.trace.append((step, cluster.task.name, cluster.index))
            self.world.now_ms += 100
            if step == "restore":
                self.restore()
            elif step in ("new_store", "copy", "check_metric", "check_ids"):
                getattr(self, step)(cluster)
            else:
                with self.acting(cluster):
                    getattr(self, step)(cluster)
        for cluster in self.world.clusters:
            if cluster.is_alive:
                self.check_metric(cluster)
                self.check_ids(cluster)
        assert FOREIGN.items() <= self.files.items()

    def write(self, cluster, observed=True):
        rng, commands = self.rng, list(random_commands(self.rng, cluster.term))
        extra = rng.choice(
            [
                *[None] * 5,
                (Kind.USER_ADD, pb.AuthUserAddRequest(name=f"user{rng.randrange(99)}")),
                (Kind.TOKEN_GRANT, TokenGrant(user="root", letters=TOKEN)),
                (Kind.COMPACT, pb.CompactionRequest(revision=cluster.machine.revision)),
            ]
        )
        commands = commands if extra is None else rng.choice([[extra], [*commands, extra]])
        self.time_targets.append((cluster, cluster.wall_ms, cluster.index))
        self.world.now_ms += 5
        skew_ms = rng.choice(self.skews_ms) if observed or cluster in self.with_bad_clock else 0
        cluster.write(*commands, author_skew_ms=skew_ms, observed=observed)
        if rng.random() < 0.3:
            cluster.machine.turn()

    def upload(self, cluster):
        cluster.tick()
        cluster.upload()

    def finish_deposed(self, cluster):
        if cluster.deposed is not None:
            cluster.upload(cluster.deposed, is_final=True)

    def maintain(self, cluster):
        cluster.machine.flush()
        self.upload(cluster)
        cluster.maintain("inspect", "take_base", "inspect")
        history = cluster.history
        if history is None:
            return
        before = self.restorable(history, cluster.keys)[0]
        cluster.maintain("inspect", "tidy")
        if cluster not in self.copied:
            for index in before - self.restorable(history, cluster.keys)[0]:
                self.counts["positions expired"] += 1
                superseded_at_ms = cluster.applied_at_ms[index + 1]
                assert 0 < cluster.task.retention_s * 1000 <= self.world.now_ms - superseded_at_ms, (
                    "expired too early"
                )

    def wait(self, cluster):
        self.world.now_ms += self.rng.choice([2_000, 40_000, HOUR_MS // 2, HOUR_MS * 2])
        for other in self.world.clusters:
            if other.is_alive:
                with self.acting(other):
                    self.upload(other)

    def elect(self, cluster, **changes):
        for _ in range(self.rng.randrange(3)):
            self.write(cluster, observed=False)
        self.world.now_ms += self.rng.choice([100, 5_000])
        cluster.elect(restart=self.rng.random() < 0.5, **changes)

    def upgrade(self, cluster):
        """Moves the leadership between a member that writes format 1 and one that writes format 2."""
        self.elect(cluster, is_old=self.may_downgrade and not cluster.is_old)
        self.counts["old leaders" if cluster.is_old else "upgrades"] += 1

    def change_keys(self, cluster):
        self.may_downgrade = False
        self.elect(cluster, keys=self.rng.sample(self.all_keys, self.rng.randrange(3)), is_old=False)
        if self.lacks_key(cluster) and cluster not in self.copied | self.with_lost_files:
            self.counts["wrong keys"] += 1
            before = dict(self.files)
            cluster.settle()
            assert self.files == before and cluster.behind_s() > 0, "a member wrote with the wrong key"

    def lacks_key(self, cluster):
        """Returns whether the cluster's leader cannot decrypt the file that holds the last archived entry."""
        catalog = layout.histories((path, 0) for path in self.files)
        files = [
            (file, candidate.id)
            for candidate in catalog.values()
            if candidate.id in cluster.histories
            for file in candidate.files
        ]
        if not files:
            return False
        file, history = max(files, key=lambda pair: (pair[0].last, not is_format_1(pair[1]), pair[0].age_ms))
        return self.key_of[f"{history}/{file.name}"] not in ("", *map(key_id, cluster.keys))

    def trim(self, cluster):
        cluster.machine.flush()
        cluster.tick()
        cluster.log.wal.release(cluster.index)

    def outage(self, cluster):
        self.failure_rate = self.rng.choice([0.0, 0.0, 0.2, 1.0])

    def jump(self, cluster):
        self.with_bad_clock.add(cluster)
        cluster.offset_ms = self.rng.choice([0, 0, 60_000, -60_000, HOUR_MS, -HOUR_MS, 9000 * HOUR_MS])
        if self.rng.random() < 0.3:
            cluster.elect(restart=self.rng.random() < 0.5)

    def damage(self, cluster):
        paths = sorted(self.files.keys() - FOREIGN.keys())
        if not paths:
            return
            # "cut" truncates the file, and "swap" replaces its content with that of another file.
        path, kind = self.rng.choice(paths), self.rng.choice(["lose", "lose", "flip", "flip", "cut", "swap"])
        data, other = bytearray(self.files[path]), self.rng.choice(paths)
        self.with_lost_files.update(self.writers(path.partition("/")[0]))
        if kind == "lose":
            del self.files[path]
        elif (
            path not in self.corrupted_paths
            and data
            and (kind != "swap" or (other != path and other not in self.corrupted_paths))
        ):
            offset = self.rng.randrange(len(data))
            data[offset] ^= 1 << self.rng.randrange(8)
            self.files[path] = {"flip": bytes(data), "cut": bytes(data[:offset]), "swap": self.files[other]}[
                kind
            ]
            if not path.endswith(".heartbeat"):  # Only the name of a heartbeat matters to a restore.
                self.corrupted_paths.add(path)

    def new_store(self, cluster):
        """Starts a restored copy, or a store on an empty volume. The original may or may not keep running."""
        if len(self.world.clusters) >= 4:
            return
        if cluster.history and self.rng.random() < 0.6:
            moment = Moment(self.world.archive(cluster.keys, cluster.history))
            with contextlib.suppress(RestoreFailed):
                self.start(self.world.start_restored, moment, keys=cluster.keys)
        else:
            self.start(self.world.start)
        if self.world.clusters[-1] is not cluster and self.rng.random() < 0.5:
            cluster.destroy()

    def copy(self, cluster):
        if len(self.world.clusters) < 4:
            self.copied.add(cluster)
            copy = self.world.start_copy(cluster, keys=cluster.keys)
            self.copied.add(copy)
            self.with_lost_files.add(copy)

    # Checks

    def read(self, moment):
        """Restores a moment. Returns the state and a description of the position that was reached, or the NotArchived
        error."""
        try:
            with replayed(moment, str(self.world.directory), lambda done, whole: None) as (machine, reached):
                return state_of(machine), reached
        except NotArchived as error:
            return error

    def elect_new_leader(self, cluster):
        with self.acting(cluster):
            self.elect(cluster, is_old=False)

    def looks_deposed(self, cluster):
        """Returns whether a copy has begun a continuation of the cluster's history, and the cluster has written nothing
        since the handover period. The archive then looks exactly as after an election, so its newest state is the
        copy's."""
        if cluster not in self.copied:
            return False
        catalog = Repository(self.world.store, self.all_keys if cluster.keys else ()).catalog()
        return cluster.history in catalog and any(
            entry.id not in cluster.histories
            and (parent := entry.identity.parent)
            and (parent.id, parent.reason) == (cluster.history, "continuation")
            and (
                catalog[cluster.history].history.age_ms <= parent.age_ms + HANDOVER_MS
                # The continuation may begin some time after the last file that its writer saw.
                or catalog[cluster.history].history.files[-1].time_ms
                <= entry.identity.created_ms + HANDOVER_MS
            )
            for entry in catalog.values()
        )

    def can_restore_current_state(self, cluster):
        if not cluster.history:
            return False
        moment = Moment(self.world.archive(cluster.keys, cluster.history))
        result = (
            self.read_alone(cluster.history, moment) if self.looks_deposed(cluster) else self.read(moment)
        )
        return isinstance(result, tuple) and (result[0], result[1].position.last) == (
            cluster.states[cluster.index],
            cluster.index,
        )

    def check_metric(self, cluster):
        """Checks invariant 3."""
        if cluster.is_old:
            self.elect_new_leader(cluster)
        rate, self.failure_rate = self.failure_rate, 0.0
        with self.acting(cluster):
            for _ in range(3):
                self.world.now_ms += 10
                self.upload(cluster)
                cluster.maintain("inspect")
        is_restorable = self.can_restore_current_state(cluster)
        # A leader that found a compaction that is not in the archive does not count the archived log as restorable
        # until it has taken a base snapshot.
        session = cluster.archiver.writer.session
        awaits_base_snapshot = (
            session
            and session.identity.min_base_age_ms
            and cluster.archiver.maintenance.base_from is not None
        )
        if not (cluster in self.copied or awaits_base_snapshot) or cluster.behind_s() == 0:
            assert (cluster.behind_s() == 0) == is_restorable, "the metric disagrees with a restore"
        self.counts[f"checks with lag {'0' if is_restorable else 'above 0'}"] += 1
        cluster.errors.clear()
        with self.acting(cluster):
            cluster.settle()
        if cluster.errors:
            assert "is encrypted" in str(cluster.errors[-1]) and cluster.behind_s() > 0
            assert (
                not cluster.keys or self.lacks_key(cluster) or cluster in self.copied | self.with_lost_files
            )
        else:
            assert cluster.behind_s() == 0 and self.can_restore_current_state(cluster), (
                "the archive was not repaired"
            )
        self.failure_rate = rate

    def check_ids(self, cluster):
        """Restores through one of the IDs that the store ever had, which must reach all of its histories."""
        rng, all_histories = self.rng, dict.fromkeys(path.partition("/")[0] for path in self.key_of)
        ids = [history for history in all_histories if history in cluster.histories]
        if cluster in self.copied | self.with_lost_files | self.with_bad_clock:
            return
        for keys in ((), self.all_keys):
            coverage = [self.restorable(history, keys) for history in ids]
            reached = set().union(*(indexes for indexes, _ in coverage))
            if not reached:
                continue
            name, last = rng.choice(ids), max(last for _, last in coverage)
            archive, index = self.world.archive(keys, name), rng.choice(sorted(reached))
            self.counts[
                f"restores by the {'first' if name == ids[0] else 'later'} ID of {min(len(ids), 2)}"
            ] += 1
            result = self.read(Moment(archive, position=Position(name, index)))
            assert isinstance(result, tuple), result
            assert result[0] == cluster.states[index], "the restored state is wrong"
            assert result[1].position == Position(ids[0], index), "the store's ID has changed"

            result = self.read(Moment(archive))
            if isinstance(result, tuple):
                assert result[0] == cluster.states[last], "an ID restores old data as the newest state"
            else:
                ends = [(indexes, end) for indexes, end in coverage if end == last]
                assert not all(last in indexes for indexes, _ in ends), result

            # If a history alone can reach a time or revision, the other histories must not change the result.
            time_targets = [at_ms for owner, at_ms, _ in self.time_targets if owner is cluster] or [0]
            for target in ({"at_ms": rng.choice(time_targets)}, {"revision": cluster.states[index].revision}):
                isolated_results = [
                    self.read_alone(history, Moment(self.world.archive(keys), **target)) for history in ids
                ]
                states = [outcome[0] for outcome in isolated_results if isinstance(outcome, tuple)]
                result = self.read(Moment(archive, **target))
                if states and isinstance(result, tuple):
                    assert result[0] in states or cluster.unstamped, "the restored state is wrong"
                elif states:
                    assert "encrypted" in str(result) or cluster.unstamped, result
                if "at_ms" in target and isinstance(result, NotArchived) and not cluster.unstamped:
                    self.check_advice(str(result), cluster, target["at_ms"], last)

    def check_advice(self, reason, cluster, at_ms, newest_index):
        """Checks invariant 8."""
        position = reason.partition("before that time is --position ")[2]
        if position or "omit --at" in reason:
            self.counts["times with advice"] += 1
            last = Position.parse(position).last if position else newest_index
            assert all(time_ms <= at_ms for index, time_ms in cluster.written_at.items() if index <= last), (
                f"the advice leads to a later write: {reason}"
            )

    def read_alone(self, history, moment):
        """Like read(), as if the archive had only this history."""
        with mock.patch.object(self.world.store, "visible", history):
            return self.read(moment)

    def restore(self):
        """Restores a random target from a random history, and checks the result against the model."""
        rng = self.rng
        histories = sorted({path.partition("/")[0] for path in self.files.keys() - FOREIGN.keys()})
        if not histories:
            return
        history = rng.choice(histories)
        cluster = rng.choice(self.writers(history))
        is_encrypted = any(key for path, key in self.key_of.items() if path.startswith(history))
        keys = rng.choice([self.all_keys] * 4 + [self.all_keys[:1], ()]) if is_encrypted else ()
        kind = rng.choice(["newest", "position", "revision", "time", "time", "unspecified"])
        if kind == "unspecified":
            return self.restore_unspecified(histories)
        if (
            cluster.is_alive
            and cluster.task.retention_s == 0
            and cluster.history == history
            and rng.random() < 0.5
        ):
            self.while_reading = lambda: self.tidy(cluster)
        reached, last = self.restorable(history, keys)
        archive = self.world.archive(keys, history)
        index = rng.choice(sorted(cluster.states))
        time_targets = [probe for probe in self.time_targets if probe[0] is cluster] or [(cluster, 0, 0)]
        _, at_ms, at_index = rng.choice(time_targets)
        revision = rng.randint(
            min(cluster.states.values(), key=lambda s: s.revision).revision, cluster.states[index].revision
        )
        moment = {
            "newest": Moment(archive),
            "position": Moment(archive, position=Position(history, index)),
            "revision": Moment(archive, revision=revision),
            "time": Moment(archive, at_ms=at_ms),
        }[kind]
        self.trace.append((kind, history, index, revision, at_ms, at_index))
        result = self.read_alone(history, moment)
        self.while_reading = None
        self.counts[f"{kind} {'restored' if isinstance(result, tuple) else 'refused'}"] += 1
        if isinstance(result, tuple):
            state, position = result[0], result[1].position
            if position.revision is None:
                assert state in [writer.states.get(position.last) for writer in self.writers(history)], (
                    "the restored state is wrong"
                )
            if rng.random() < 0.15:
                with mock.patch.object(self.world.store, "visible", history):
                    self.check_position(history, moment, result[1].position)
        if cluster in self.copied:
            return
        if isinstance(result, NotArchived):
            self.check_reason(str(result), history, keys, cluster)
        if kind in ("newest", "position"):
            wanted = last if kind == "newest" else index
            assert (wanted in reached) == isinstance(result, tuple), result
            assert wanted not in reached or (position.last, position.revision) == (wanted, None)
        elif kind == "revision":
            self.check_revision(cluster, revision, reached, result)
        elif not is_format_1(history):
            self.check_time(cluster, history, at_ms, at_index, reached, result)

    def tidy(self, cluster):
        with self.acting(cluster):
            cluster.maintain("inspect", "tidy")

    def restore_unspecified(self, histories):
        """Restores without naming a history, and checks invariant 2."""
        result = self.read(Moment(self.world.archive()))
        if len(self.world.clusters) == 1 and not self.with_lost_files | self.with_bad_clock:
            keys = self.all_keys if any(self.key_of.values()) else ()
            assert "--history" not in str(self.read(Moment(self.world.archive(keys)))), (
                "one store looks like two"
            )
        stores = {frozenset(self.writers(history)) for history in histories}
        if len({cluster.task.data_ids for writers in stores for cluster in writers}) > 1:
            self.counts["asked for a choice"] += 1
            assert isinstance(result, NotArchived), "a restore chose between stores"
            assert "--history" in str(result) or "nothing that can be restored" in str(result)

    def check_reason(self, reason, history, keys, cluster):
        """Asserts that the reason for a failed restore is true."""
        paths = [path for path in self.files if path.startswith(history)]
        key_ids = {key_id(key) for key in keys} or {""}
        if "encrypted" in reason and "corrupt" not in reason:
            assert any(self.key_of[path] not in key_ids for path in paths), (
                "corruption was called a wrong key"
            )
        if "corrupt" in reason:
            assert self.corrupted_paths.intersection(paths), "an intact file was called corrupt"
        assert "two copies" not in reason and "could be meant" not in reason

    def check_position(self, history, moment, position):
        """Asserts that restoring the printed position gives an identical file, even from another base snapshot."""
        first, second = str(self.world.path()), str(self.world.path())
        save(moment, first)
        usable = [path for path in self.files if path.startswith(history) and path.endswith(".base")]
        hidden_files = {path: self.files.pop(path) for path in sorted(usable)[1:]}
        same_position = Moment(moment.archive, position=Position.parse(str(position)))
        try:
            save(same_position, second)
        except NotArchived:
            self.files.update(hidden_files)
            save(same_position, second)
        self.files.update(hidden_files)
        with open(first, "rb") as one, open(second, "rb") as other:
            assert one.read() == other.read(), "members restored from one position would differ"

    def check_revision(self, cluster, revision, reached, result):
        states = cluster.states
        last = max(index for index in states if states[index].revision <= revision)
        is_complete = last in reached and (last + 1 in self.replayable or last == cluster.index)
        if isinstance(result, NotArchived):
            assert not is_complete, result
            return
        state, position = result[0], result[1].position
        assert state.revision == revision
        if is_complete:
            assert position.last == last + (position.revision is not None), (
                "the restore did not reach the last state of the revision"
            )
        # The model has no state for a revision inside an entry, but the states around the entry constrain its keys.
        if position.revision is not None:
            assert {key for key in state.keys if key[2] <= states[last].revision} <= set(states[last].keys)
            assert {key for key in states[last + 1].keys if key[2] <= revision} <= set(state.keys)

    def check_time(self, cluster, history, at_ms, at_index, reached, result):
        earlier_indexes = [index for index, time_ms in cluster.written_at.items() if time_ms < at_ms]
        if isinstance(result, tuple):
            last = result[1].position.last
            if cluster not in self.with_bad_clock:
                assert last >= max(earlier_indexes, default=0), (
                    "a write that was acknowledged before the time is missing"
                )
                assert cluster.unstamped or result[0] == cluster.states[at_index], "a later write is included"
            elif reached >= set(range(last, max(earlier_indexes, default=0) + 1)):
                missing = [
                    index for index in earlier_indexes if index > last and index not in cluster.unstamped
                ]
                assert not missing, "a write that was acknowledged before the time is missing"
        elif cluster not in self.with_bad_clock | self.with_lost_files and not cluster.unstamped:
            next_index = min((index for index in cluster.written_at if index > at_index), default=0)
            bases = [path for path in self.files if path.startswith(history) and path.endswith(".base")]
            usable = [path for path in bases if path not in self.corrupted_paths]
            is_complete = len(usable) == len(bases) and reached >= set(
                range(min(reached, default=0), next_index + 1)
            )
            has_begun = all(int(path.split("-")[2], 16) <= at_ms for path in sorted(bases)[:1])
            assert not (
                is_complete and has_begun and next_index in reached and "encrypted" not in str(result)
            ), result


def run(seed):
    """Runs one schedule, and returns how often each outcome occurred."""
    in_memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with (
        tempfile.TemporaryDirectory(dir=in_memory) as directory,
        mock.patch.object(layout, "MERGE_COUNT", 3),
        mock.patch.object(maintenance, "BASE_EVERY_MS", HOUR_MS),
        World(directory, random.Random(seed)).running() as world,
    ):
        life_cycle = LifeCycle(world)
        try:
            life_cycle.run()
        except Exception as error:
            error.add_note(f"seed {seed}, last steps: {life_cycle.trace[-12:]}")
            raise
        return life_cycle.counts


if __name__ == "__main__":
    count, first = (*map(int, sys.argv[1:]), *(2000, 1)[len(sys.argv) - 1 :])
    totals, failed_seeds = Counter(), []
    for seed in range(first, first + count):
        try:
            totals += run(seed)
        except AssertionError:
            traceback.print_exc()
            failed_seeds.append(seed)
    if failed_seeds:
        sys.exit(f"these seeds failed: {failed_seeds}")
    print(f"{count} seeds passed:", ", ".join(f"{number} {name}" for name, number in sorted(totals.items())))
