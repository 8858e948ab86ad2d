"""Tests the audit log, which records the author of each revision, in memory and on disk.

A piece is one stored record of the audit log, and covers several changes. "-" marks a deletion.
"""

import random

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state.encoding.key_ranges import key_range
from kvstore.member.state.encoding.records import bound
from kvstore.member.state.storage import change_log
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import Authors, ChangedKeys, LeaseExpire
from kvstore.shared.author import author, by_itself, expired
from tests.support.depth import scaled
from tests.support.fixtures.change_log import ANN, BOB, Log, durable_changes


@pytest.fixture
def log(tmp_path):
    return Log(str(tmp_path))


def delete(key, range_end=b""):
    return Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=key, range_end=range_end)


def put(key):
    return Kind.PUT, pb.PutRequest(key=key)


def test_every_change_has_its_author(log):
    log.apply((ANN, *put(b"a")), (ANN, *put(b"b")), (BOB, *put(b"a")))
    log.apply((BOB, *delete(b"a", b"c")))
    log.put(b"c")
    assert durable_changes(log) == [
        *((2, b"a", "", "ann"), (3, b"b", "", "ann"), (4, b"a", "", "bob")),
        *((5, b"a", "-", "bob"), (5, b"b", "-", "bob")),
        (6, b"c", "", "ann"),
    ]
    assert log.changes(key_range(b"a", b"")) == [
        *((2, b"a", "", "ann"), (4, b"a", "", "bob"), (5, b"a", "-", "bob")),
    ]
    assert log.changes(key_range(b"b", b"\0")) == [
        *((3, b"b", "", "ann"), (5, b"b", "-", "bob"), (6, b"c", "", "ann")),
    ]


def test_consecutive_entries_of_one_client_share_an_author_record(log):
    """Consecutive entries of a single author share one record. Entries with several authors are not merged."""
    for number in range(3):
        log.put(b"%d" % number)
    for _ in range(2):
        log.apply((ANN, *put(b"x")), (BOB, *put(b"y")))
    log.put(b"z", named=False)
    log.put(b"z")
    assert len(log.machine.storage.write_buffer.active_memtable.authors) == 5
    names = [name for *_, name in durable_changes(log)]
    assert names == ["ann", "ann", "ann", "ann", "bob", "ann", "bob", "", "ann"]


def test_commands_without_a_revision_do_not_shift_the_authors(log):
    """An empty deletion and a rejected put create no revision, and the expiry of two leases creates two."""
    for lease in (7, 8):
        log.apply((ANN, Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=lease, TTL=9)))
        log.apply((ANN, Kind.PUT, pb.PutRequest(key=b"%d" % lease, lease=lease)))
    log.apply(
        (BOB, *delete(b"nothing")),
        (ANN, Kind.PUT, pb.PutRequest(key=b"refused", lease=99)),
        (by_itself("expired"), Kind.LEASE_EXPIRE, LeaseExpire(term=1, IDs=[7, 8])),
        (BOB, *delete(b"nothing")),
        (BOB, *put(b"x")),
        (ANN, *put(b"y")),
    )
    assert durable_changes(log)[2:] == [
        *((4, b"7", "-", ""), (5, b"8", "-", "")),
        *((6, b"x", "", "bob"), (7, b"y", "", "ann")),
    ]


def test_authors_survive_a_compaction(log):
    for _ in range(3):
        log.put(b"a")
    log.apply((BOB, *delete(b"a")))
    log.put(b"b")
    log.machine.flush()
    log.apply((ANN, Kind.COMPACT, pb.CompactionRequest(revision=6)))
    while log.machine.turn():
        log.machine.flush()
    assert log.machine.compactor.removed_revision == 6
    assert durable_changes(log)[3] == (5, b"a", "-", "bob")


def test_pieces_are_bounded(log, monkeypatch):
    monkeypatch.setattr(change_log, "PIECE_KEYS", 10)
    monkeypatch.setattr(change_log, "PIECE_BYTES", 40)
    keys = [b"k%02d" % number for number in range(25)]
    log.apply(*((ANN, *put(key)) for key in keys))
    log.put(b"long" * 100)
    log.apply((BOB, *delete(b"k", b"l")))  # a revision in several pieces
    changes = durable_changes(log)
    assert [key for _, key, deleted, _ in changes if not deleted] == [*keys, b"long" * 100]
    assert [change for change in changes if change[2]] == [(28, key, "-", "bob") for key in keys]


def test_changes_beyond_the_limits_are_removed(tmp_path):
    log = Log(str(tmp_path), retention_ms=1_000, bytes_max=1_000)
    for number in range(10):
        log.put(b"%d" % number, at_ms=5_000 + 200 * number)
        log.machine.flush()
    assert [key for _, key, _, _ in log.changes()] == [b"4", b"5", b"6", b"7", b"8", b"9"]
    for number in range(20):
        log.put(b"long %15d" % number, at_ms=7_000)  # 68 bytes
        log.machine.flush()
    assert [revision for revision, *_ in log.changes()] == list(range(16, 32))


def test_excluded_keys_are_not_stored(tmp_path):
    log = Log(str(tmp_path), excluded=(b"secret/",))
    log.apply((ANN, *put(b"a")), (BOB, *put(b"secret/key")), (BOB, *put(b"b")))
    assert durable_changes(log) == [(2, b"a", "", "ann"), (4, b"b", "", "bob")]
    stored = b"".join(value for _, value in log.machine.storage.reader.table(change_log.CHANGES))
    assert b"secret" not in stored


@pytest.mark.parametrize("seed", range(scaled(6)))
def test_generated_changes_have_their_own_author_and_time(tmp_path, monkeypatch, seed):
    """Each change that is not excluded is logged with its author and time, and nothing else is stored or counted."""
    monkeypatch.setattr(change_log, "PIECE_KEYS", 9)
    monkeypatch.setattr(change_log, "EXCLUDED_RUN", 4)
    rng, log, writes = random.Random(seed), Log(str(tmp_path), excluded=(b"x",)), []
    for step in range(1, 120):
        named, commands = rng.random() < 0.9, []
        for _ in range(rng.choice([1, 1, 3, 12])):
            key = rng.choice([b"a", b"b", b"x", b"x", b"x", b"x"]) + b"%d" % rng.randrange(3)
            name, client = rng.choice([("ann", ANN), ("bob", BOB)])
            commands.append((client, *put(key)))
            writes.append((len(writes) + 2, key, name * named, step * named))
        log.apply(*commands, at_ms=step, named=named)
        if rng.random() < 0.1:
            log.machine.flush()
    logged = [write for write in writes if not write[1].startswith(b"x")]
    assert durable_changes(log) == [(revision, key, "", name) for revision, key, name, _ in logged]
    for revision, key, name, at_ms in writes:
        recorded_ms, recorded = log.machine.storage.change_log.author_of(key, revision, 0)
        expected = (0, "") if key.startswith(b"x") else (at_ms, name)
        assert (recorded_ms, recorded.user or recorded.certificate) == expected
    pieces = [
        ChangedKeys.FromString(value) for _, value in log.machine.storage.reader.table(change_log.CHANGES)
    ]
    assert pieces[-1].logged_bytes == len(logged) * (2 + change_log.CHANGE_BYTES)
    times = {}
    for piece in pieces:
        for first, last, at_ms in change_log.Piece(piece, bound(len(writes) + 1)).times():
            times |= dict.fromkeys(range(first, last + 1), at_ms)
    assert times.items() <= {(revision, at_ms) for revision, _, _, at_ms in writes}
    assert set(times.values()) == {at_ms for *_, at_ms in logged if at_ms}
    assert times.keys() >= {revision for revision, *_, at_ms in logged if at_ms}


def test_expiry_keeps_up_with_the_small_pieces_between_excluded_keys(tmp_path):
    log = Log(str(tmp_path), excluded=(b"x",), bytes_max=1_000)
    for _ in range(3):
        log.apply(*[(ANN, *put(b"a")), *[(ANN, *put(b"x"))] * change_log.EXCLUDED_RUN] * 60)
        log.machine.flush()
    assert len(log.changes()) <= 60 + 1_000 // change_log.CHANGE_BYTES + 1


def test_nothing_is_logged_if_the_size_limit_is_zero(tmp_path):
    log = Log(str(tmp_path), bytes_max=0)
    log.put(b"a")
    log.machine.flush()
    assert log.changes() == []


def test_unix_socket_clients_are_distinguished_from_the_member_itself():
    (record,) = Authors.FromString(author("", "", "", "/etcdserverpb.KV/Put")).authors
    assert (record.address, record.call) == ("unix", "Put")
    (record,) = Authors.FromString(expired(range(1, 8))).authors
    assert (record.address, record.call) == ("", "lease 1, 2, 3, 4, 5 and 2 more expired")
