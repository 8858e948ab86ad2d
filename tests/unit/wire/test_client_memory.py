"""When memory is short, large responses wait and stalled connections are closed. Clients that read are served."""

from random import Random
from types import SimpleNamespace

import pytest

from kvstore.member.api.services.watch import send_events
from kvstore.transport.wire.accounts import SMALL_BYTES, SOCKET_BYTES, STALL_S, Account
from kvstore.transport.wire.client_memory import ClientMemory
from tests.support.fixtures.wire_protocol import sides  # noqa: F401
from tests.unit.wire.peer import CHAT, ECHO, Peer

MIB = 1 << 20
LIMIT = 128 * MIB


class Member:
    """A process that has `free` bytes for its clients, with a manual clock."""

    def __init__(self, free=56 * MIB):
        self.free, self.now, self.timers, self.clients = free, 0.0, [], []
        self.memory = ClientMemory(
            LIMIT,
            spare_bytes=lambda: (
                self.free - self.memory.accounts.held_bytes - self.memory.accounts.resident_bytes
            ),
            now=lambda: self.now,
            call_later=lambda delay_s, callback: self.timers.append(callback),
        )

    def connect(self, unsent=0, **options):
        self.now += 0.001
        self.clients.append(Client(self.memory, unsent, **options))
        return self.clients[-1]

    def read(self, client, size):
        """Responds as a service does: now if there is room, and otherwise later."""
        if self.memory.has_room(size):
            client.unsent += size
            client.response_count += 1
            client.report_memory()
        else:
            self.memory.wait(size, client, lambda: self.read(client, size))

    def advance(self, seconds):
        while seconds > 0:
            self.now += min(seconds, 0.1)
            self.memory.tick()
            seconds -= 0.1
        timers, self.timers = self.timers, []
        for callback in timers:
            callback()

    @property
    def aborted(self):
        return [number for number, client in enumerate(self.clients) if client.account.is_aborted]


class Client:
    """A connection that frees its memory as soon as it is aborted, unless `lingers` is true."""

    cancelled = False

    def __init__(self, memory, unsent, *, resident=0, cached=0, lingers=False):
        self.unsent, self.resident, self.cached, self.lingers = unsent, resident, cached, lingers
        self.in_kernel, self.response_count = (0, 0.0), 0
        self.account = Account(memory.accounts, self)
        self.report_memory()

    def report_memory(self):
        self.account.set_resident(self.resident + self.cached)
        self.account.record(self.unsent, self.unsent, 0)

    def drop_caches(self):
        self.cached = 0
        self.report_memory()

    def send_queue(self):
        return self.in_kernel

    def discard(self):
        self.cancelled = True
        if not self.lingers:
            self.account.close()


@pytest.mark.parametrize("seed", range(10))
def test_every_client_that_reads_is_served_among_clients_that_do_not(seed):
    random, member = Random(seed), Member()
    readers = []
    for _ in range(150):
        client = member.connect()
        member.read(client, random.choice([100, 100_000, MIB, random.randrange(8 * MIB)]))
        readers += [client] if random.random() < 0.7 else []
    for _ in range(2000):
        for client in readers:
            client.unsent -= min(client.unsent, random.randrange(1, 200_000))
        member.advance(0.1)
        assert member.memory.accounts.held_bytes == sum(
            client.account.held_bytes for client in member.clients
        )
        assert member.memory.accounts.held_bytes <= member.free
        if not member.timers:
            break
    assert all(client.response_count == 1 and not client.account.is_aborted for client in readers)
    assert member.aborted and not member.timers


def test_a_stalled_client_is_closed_only_for_a_waiting_response():
    member = Member()
    member.connect(25 * MIB), member.connect(25 * MIB)
    member.advance(10 * STALL_S)
    member.read(small := member.connect(), SMALL_BYTES)
    assert small.response_count == 1 and member.aborted == []
    member.read(large := member.connect(), 2 * MIB)
    member.advance(0.1), member.advance(0.1)
    assert large.response_count == 1 and member.aborted == [0]


@pytest.mark.parametrize(("idle_s", "expected"), [(0.1, []), (STALL_S + 1, [0])])
def test_the_send_queue_of_the_kernel_counts_and_shows_progress(idle_s, expected):
    member = Member()
    client = member.connect()
    client.in_kernel = (50 * MIB, idle_s)
    client.account.wrote(50 * MIB)
    member.read(waiting := member.connect(), MIB)
    member.advance(10 * STALL_S)
    assert waiting.response_count == 0 and member.aborted == expected


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("where", ["response", "request", "kernel"])
def test_only_the_time_in_which_the_member_runs_counts_as_a_stall(seed, where):
    random, member = Random(seed), Member()
    client = member.connect(50 * MIB if where == "response" else 0)
    if where == "request":
        client.report_memory = lambda: client.account.record(50 * MIB, 0, 50 * MIB)
        client.report_memory()
    elif where == "kernel":
        client.send_queue = lambda: (50 * MIB, member.now)
        client.account.wrote(50 * MIB)
    member.read(member.connect(), MIB)
    for _ in range(5):
        member.now += random.uniform(0, 60)  # The process is stopped.
        member.advance(0.1)
    assert member.aborted == []
    member.advance(STALL_S), member.advance(0.1)
    assert member.aborted == [0]


def test_a_request_does_not_stall_while_the_member_does_not_read_it():
    member = Member()
    client = member.connect()
    client.report_memory = lambda: client.account.record(50 * MIB, 0, 50 * MIB)
    client.report_memory()
    client.account.set_reading(False)
    member.read(member.connect(), MIB)
    member.advance(10 * STALL_S)
    client.account.set_reading(True)
    member.advance(STALL_S - 0.5)
    assert member.aborted == []
    member.advance(1)
    assert member.aborted == [0]


def test_a_new_call_does_not_wait_for_a_crowd_that_never_reads():
    member = Member()
    for _ in range(1000):
        member.read(member.connect(), MIB)
    member.read(newcomer := member.connect(), MIB)
    for _ in range(4):
        member.advance(STALL_S + 0.1)
    assert newcomer.response_count == 1


def test_smaller_responses_do_not_starve_a_larger_one():
    member = Member()
    for _ in range(2000):
        member.read(member.connect(), MIB // 4)
    member.read(larger := member.connect(), MIB)
    for _ in range(50):
        next(client for client in member.clients if client.unsent).unsent = 0
        member.advance(0.02)
    assert larger.response_count == 1


def test_a_response_does_not_wait_for_small_buffers_that_are_never_closed():
    member = Member()
    member.connect(resident=48 * MIB)
    for _ in range(100):
        member.connect(SMALL_BYTES)
    member.read(client := member.connect(), MIB)
    assert client.response_count == 1 and member.aborted == []


def test_a_canceled_call_stops_waiting():
    member, resumed = Member(), []
    member.connect(55 * MIB)
    member.memory.wait(MIB, SimpleNamespace(cancelled=True), lambda: resumed.append(1))
    member.advance(10 * STALL_S)
    assert (resumed, member.timers, member.aborted) == ([], [], [])


def test_exhaustion_closes_the_longest_stall_first(caplog):
    member = Member()
    member.connect(resident=10_000), member.connect(100)
    reader, asker, _ = (member.connect(18 * MIB) for _ in range(3))
    member.advance(0.1)
    reader.unsent -= 1  # The socket has sent data, and has not reported it.
    asker.unsent += 1  # Asking for more is not progress.
    asker.report_memory()
    member.connect(4 * MIB)
    assert member.aborted == [3] and caplog.text.count("closing client connections") == 1


def test_caches_are_dropped_instead_of_connections():
    member = Member()
    for _ in range(200):
        member.connect(cached=MIB)
    assert member.aborted == [] and member.memory.accounts.resident_bytes <= member.free + MIB


@pytest.mark.parametrize(
    ("part", "part_mib", "total_mib", "expected"),
    [
        ("message_bytes", 70, 70, []),
        ("message_bytes", 1, 60, [0]),
        ("converting_bytes", 60, 60, []),
        ("converting_bytes", 70, 70, [0]),
    ],
)
def test_only_a_single_response_may_exhaust_the_memory(part, part_mib, total_mib, expected):
    member = Member()
    client = member.connect()
    setattr(client.account, part, part_mib * MIB)
    client.unsent = total_mib * MIB
    client.report_memory()
    assert member.aborted == expected


def test_large_buffers_cannot_grow_until_aborted_connections_have_freed_theirs():
    member = Member()
    member.connect(50 * MIB, lingers=True), member.connect(20 * MIB, lingers=True)
    member.connect(1000), member.connect(MIB // 2)
    assert {0, 3} <= set(member.aborted) and 2 not in member.aborted


@pytest.mark.parametrize("free_mib", [56, 12])
def test_too_many_idle_connections_displace_no_earlier_one(free_mib):
    member = Member(free_mib * MIB)
    for _ in range(3000):
        member.connect(resident=50_000)
    kept = [client for client in member.clients if not client.account.is_aborted]
    assert (free_mib - 2) * MIB < len(kept) * (50_000 + SOCKET_BYTES) < (free_mib + 6) * MIB
    assert member.aborted[0] > len(kept) - 50


def test_idle_connections_outlast_a_shortage_that_they_have_not_caused():
    member = Member()
    watchers = member.connect(resident=30 * MIB)
    member.free = 10 * MIB  # as during a very large deletion
    watchers.resident += 2048  # one more RPC
    watchers.report_memory()
    member.connect(2 * MIB)
    assert member.aborted == []


def test_a_connection_counts_its_queue_and_its_socket_until_it_closes(sides):  # noqa: F811
    side = sides(greet=True)
    memory = side.shared.call_metrics.memory
    side.transport.unsent = 50_000
    side.receive(side.request(1, ECHO, b"x"))
    side.protocol.pause_writing()
    side.receive(side.request(3, ECHO, b"x" * 10_000))
    assert 60_000 < memory.accounts.held_bytes < 65_000
    side.protocol.connection_lost(None)
    side.loop.run()
    assert (
        memory.accounts.held_bytes,
        memory.accounts.sent_bytes,
        memory.accounts.resident_bytes,
        memory.accounts.open,
    ) == (0, 0, 0, {})


@pytest.mark.parametrize("fragment_bytes", [None, 100, MIB // 2, 2 * MIB])
def test_the_fragments_of_a_revision_are_a_single_response(fragment_bytes):
    peer, events = Peer(), [bytes([number]) * (MIB // 3) for number in range(20)]
    peer.open(1, CHAT)
    send_events(peer.service.chats[0].call, b"head", events, fragment_bytes)
    assert peer.connection.sender.largest_bytes >= sum(map(len, events))
