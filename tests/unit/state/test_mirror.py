"""A mirror answers as its member does, however late it is told of changes, and whatever LMDB has stored meanwhile."""

from random import Random

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state import mirror, ranges, storage
from kvstore.member.state.auth import STATE, STATE_KEY
from kvstore.member.state.mirror import AuthEnabled, Mirror, unstored
from kvstore.member.state.reader import Reader
from kvstore.member.state.records import AUTH
from kvstore.member.state.storage_process import open_tables
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.unit.state.harness import Replica
from tests.unit.state.test_deletions import RANGES, any_command, lower

REQUESTS = [
    pb.RangeRequest(key=b"a03"),
    *(pb.RangeRequest(key=key, range_end=end, limit=limit) for key, end in RANGES for limit in (0, 2)),
]


def mirror_of(machine):
    env = machine.storage.reader.env
    return Mirror(Reader(env, open_tables(env, create=False)))


@pytest.mark.parametrize("seed", range(30))
def test_it_has_the_state_of_one_revision(tmp_path, monkeypatch, seed):
    random = Random(seed)
    lower(monkeypatch, random.choice((2, 50)))
    monkeypatch.setattr(mirror, "RECORDS_MAX", random.choice((8, 1000)))
    monkeypatch.setattr(storage, "COMMITS_A_MAP", 1 << 30)  # both have one environment here
    replica = Replica(str(tmp_path), now=lambda: 0.0)
    machine, copy = replica.machine, mirror_of(replica.machine)
    expected, on_the_way, given, long_read, followed = {}, [], 0, None, 0

    def tell():
        nonlocal given
        if random.random() < 0.4 and (changes := unstored(machine.keyspace, given)) is not None:
            given = changes[0]
            on_the_way.append(changes)

    for _ in range(300):
        expected[machine.revision] = [machine.range(request)[1] for request in REQUESTS]
        while on_the_way and random.random() < 0.5:
            changes = on_the_way.pop(0)
            copy.follow(changes, renew=random.random() < 0.3)
            keyspace, followed = copy.keyspace, followed + 1
            assert keyspace.revision >= changes[0] and keyspace.compact_revision >= changes[1]
            assert [copy.range(request)[1] for request in REQUESTS] == expected[keyspace.revision]
            past = random.randint(max(1, keyspace.compact_revision), keyspace.revision)
            assert (
                ranges.answer(keyspace, pb.RangeRequest(key=b"\0", range_end=b"\0", revision=past))
                == expected[past][-2]
            )
            if long_read is None or long_read[0] is not keyspace:
                long_read = keyspace, copy.in_pieces(REQUESTS[-2])
            try:
                next(long_read[1])
            except StopIteration as end:
                assert b"".join(end.value[1]) == expected[end.value[0]][-2]
                long_read = None
        command = any_command(random)
        if random.random() < 0.05:
            command = Kind.COMPACT, pb.CompactionRequest(revision=machine.revision - random.randrange(3))
        replica.apply(command, between=tell)
        tell()
        if random.random() < 0.15:
            replica.turns()
            machine.flush()
    assert followed > 20


def test_what_is_stored_leaves_its_memory(replica):
    copy = mirror_of(replica.machine)
    replica.put(b"a")
    copy.follow(unstored(replica.machine.keyspace, 0), renew=False)
    replica.machine.flush()
    replica.put(b"b")
    copy.follow(unstored(replica.machine.keyspace, 2), renew=False)
    assert copy._write_buffer.record_count == 1


def test_it_does_not_read_what_was_stored_with_authentication_on(replica):
    machine, copy = replica.machine, mirror_of(replica.machine)
    changes = unstored(machine.keyspace, 0)
    machine.storage.write_buffer.filling.operations[AUTH, STATE_KEY] = STATE.pack(1, 2, 0)
    replica.put(b"secret")
    machine.flush()
    with pytest.raises(AuthEnabled):
        copy.follow(changes, renew=True)


def test_an_entry_is_told_of_before_watchers_can_see_a_part_of_it(replica):
    machine, told = replica.machine, []
    machine.on_apply = lambda index: told.append((index, machine.revision))
    replica.put(b"k")
    assert told == [(1, 1)]
