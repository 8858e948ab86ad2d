"""Transactions that are decoded without protobuf have the same replies, errors and effects as through protobuf.

An unknown field in front of a request does not change its meaning, but forces it to be decoded by protobuf.
"""

from random import Random

import pytest
from google.protobuf.message import Message

from kvstore.member.api.services.kv import KvService
from kvstore.member.state.apply.checks import plain_write_cost
from kvstore.member.state.encoding.protobuf import varint
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ServiceHarness
from tests.unit.state.harness import Replica, delete, get, nested, put

UNKNOWN_FIELD = b"\x78\x00"
KEYS = (*(b"a", b"b", b"c") * 20, b"k" * 127, b"k" * 128, b"")
VALUES = (*(b"1", b"2", b"v" * 125, b"v" * 300) * 8, b"", b"v" * 16_370, b"v" * 16_384)
LEASES = (*(0,) * 8, 7, 1 << 62, 99, -7)
COMPARE_TARGET_FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")


class Member(ServiceHarness):
    def __init__(self, folder, max_ops=4):
        super().__init__(Replica(folder), [f"--max-txn-ops={max_ops}"])
        self._txn = self.context.guard.wrap(KvService(self.context).methods())["/etcdserverpb.KV/Txn"]

    def txn(self, payload):
        """Sends a transaction, and returns (the response messages, (status, error text))."""
        call = FakeCall()
        self._txn.handler(call, payload)
        self.run()
        return call.sent, call.ended

    def state(self):
        machine, everything = self.replica.machine, self.replica.range(b"\0", b"\0")
        meter = machine.meter
        counts = meter.puts, meter.put_bytes, meter.deletes, meter.ranges, meter.txns
        leases = [sorted(machine.lessor.keys(lease)) for lease in (7, 1 << 62)]
        return everything.SerializeToString(), leases, machine.keyspace.key_count, counts


@pytest.fixture
def members(tmp_path):
    pair = Member(tmp_path / "plain"), Member(tmp_path / "protobuf")
    for member in pair:
        member.replica.grant(7)
        member.replica.grant(1 << 62)
        member.replica.put(b"a", b"1", lease=7)
        member.replica.put(b"b", b"2")
        member.replica.put(b"c")
        member.replica.delete(b"c")
    yield pair
    for member in pair:
        member.replica.machine.abandon()


def random_compare(random, revision):
    target = random.choice((*tuple(range(5)) * 6, 5))
    union = (
        COMPARE_TARGET_FIELDS[target]
        if target < 5 and random.random() < 0.97
        else random.choice(COMPARE_TARGET_FIELDS)
    )
    numbers = (0, 0, 1, 1, 2, 2, 7, 7, revision, revision, revision - 1, 1 << 62, -1)
    fields = {union: random.choice(VALUES if union == "value" else numbers)}
    if random.random() < 0.05:
        fields["range_end"] = b"d"
    result = random.choice((*tuple(range(4)) * 6, 4))
    return pb.Compare(key=random.choice(KEYS), target=target, result=result, **fields)


def random_operation(random):
    key, rare = random.choice(KEYS), random.random() < 0.05

    def option(*names):
        return {random.choice(names): 1} if rare else {}

    match random.choice(("put", "put", "put", "get", "delete", "other" if rare else "put")):
        case "put":
            options = option("prev_kv", "ignore_value", "ignore_lease")
            return put(key, random.choice(VALUES), lease=random.choice(LEASES), **options)
        case "get":
            options = option("revision", "limit", "keys_only", "serializable")
            return get(key, b"d" if rare else b"", **options)
        case "delete":
            return delete(key, prev_kv=rare)
    return random.choice((pb.RequestOp(), nested(random_operation(random))))


def random_txn(random, revision):
    sizes = (0, 1, 1, 1, 1, 1, 1, 2, 2, 3, 5)
    return pb.TxnRequest(
        compare=[random_compare(random, revision) for _ in range(random.choice(sizes))],
        success=[random_operation(random) for _ in range(random.choice(sizes))],
        failure=[random_operation(random) for _ in range(random.choice(sizes))],
    )


def encoded(message, random, oddness):
    """Returns a valid protobuf encoding of the message. `oddness` is the probability of each deviation from the
    canonical encoding.
    """

    def number(value):
        shortest = varint(value)
        if len(shortest) > 9 or random.random() >= oddness:
            return shortest
        return shortest[:-1] + bytes((shortest[-1] | 0x80, 0))

    parts = []
    for field, value in message.ListFields():
        for item in value if field.is_repeated else [value]:
            if isinstance(item, int):
                parts.append(number(field.number << 3) + number(int(item)))
                continue
            content = encoded(item, random, oddness) if isinstance(item, Message) else item
            parts.append(number(field.number << 3 | 2) + number(len(content)) + content)
    # Repeat a field. Depending on its type, the copy overrides the original or is merged with it.
    if parts and random.random() < oddness:
        parts.append(random.choice(parts))
    if random.random() < oddness:  # a known field that is empty or zero, or an unknown one
        empty = bytes((random.randrange(1, 12) << 3 | random.choice((0, 2)), 0))
        parts.insert(random.randint(0, len(parts)), empty)
    if random.random() < oddness:
        random.shuffle(parts)
    return b"".join(parts)


def corrupted(payload, random):
    """Returns the payload with one byte replaced, or truncated."""
    offset = random.randrange(len(payload) + 1)
    return (
        payload[:offset] + bytes((random.randrange(256),)) + payload[offset + 1 :]
        if random.random() < 0.7
        else payload[:offset]
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("oddness", "damage"), [(0.0, 0.0), (0.01, 0.0), (0.0, 0.5)])
def test_both_decoders_agree(members, seed, oddness, damage):
    random, (plain, general) = Random(seed), members
    fast_path_count = write_count = 0
    for _ in range(300):
        revision = plain.replica.machine.revision
        payload = encoded(random_txn(random, revision), random, oddness)
        if random.random() < damage:
            payload = corrupted(payload, random)
        response = plain.txn(payload)
        assert response == general.txn(UNKNOWN_FIELD + payload), payload
        fast_path_count += plain_write_cost(payload, 4) is not None
        write_count += plain.replica.machine.revision > revision
        assert plain.state() == general.state(), payload
    assert fast_path_count > 40 and write_count > 40, (fast_path_count, write_count)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_both_decoders_agree_on_many_large_operations(tmp_path, seed):
    """Some transactions exceed the limits of one step, in their operations or in the values that they replace."""
    random, plain, general = Random(seed), Member(tmp_path / "plain", 300), Member(tmp_path / "protobuf", 300)
    fast_path_count = 0
    for _ in range(25):
        keys = [b"%d" % key for key in random.sample(range(310), random.choice((5, 100, 250, 251, 300, 301)))]
        value = random.randbytes(random.choice((1, 4100)))
        operations = [put(key, value) if random.random() < 0.97 else delete(key) for key in keys]
        compares = [
            pb.Compare(key=key, result=pb.Compare.LESS, version=20) for key in keys[: random.choice((1, 400))]
        ]
        payload = pb.TxnRequest(
            compare=compares, success=[*operations[:-1], get(keys[0])]
        ).SerializeToString()
        assert plain.txn(payload) == general.txn(UNKNOWN_FIELD + payload)
        assert plain.state() == general.state()
        fast_path_count += plain_write_cost(payload, 300) is not None
        for member in (plain, general):
            member.replica.turns()
    assert fast_path_count > 10
    for member in (plain, general):
        member.replica.machine.abandon()


def test_a_compare_that_is_encoded_after_the_operations_is_evaluated(members):
    """The compare is false, so the put is skipped, and its missing lease causes no error."""
    put_part = pb.TxnRequest(success=[put(b"a", b"1", lease=99)])
    false_compare_part = pb.TxnRequest(compare=[pb.Compare(key=b"a", target=pb.Compare.VERSION, version=5)])
    for member in members:
        sent, ended = member.txn(put_part.SerializeToString() + false_compare_part.SerializeToString())
        assert ended == (0, "") and not pb.TxnResponse.FromString(sent[0]).succeeded
