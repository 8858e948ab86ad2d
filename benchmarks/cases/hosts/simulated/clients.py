"""The processes of a simulated host, which send what the product's processes send, on light connections.

An announcer uses the product's state machine, timing and backoff. Its streams fail over together, whereas each stream
of the product decides separately.
"""

import asyncio
import contextlib
import random
import time
from functools import partial
from typing import NamedTuple

from benchmarks.cases.hosts.simulated.link import DIAL_TIMEOUT_S, TIMEOUT_S, Link, prepared
from kvstore.catalog.instance import ROOT
from kvstore.client.errors import ConnectionLost
from kvstore.client.requests import prefix_end
from kvstore.client.rpc import methods
from kvstore.hosts.probe import DESCRIBE
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.readiness_pb2 import AnnounceResponse, HintsRequest
from kvstore.services.readiness.stream_keeper import renewal_interval_s, renewal_pause_s
from kvstore.services.readiness.stream_machine import StreamMachine
from kvstore.services.retry_backoff import store_backoff
from kvstore.up.agent.follower import PROBE_S
from kvstore.up.agent.jobs import LARGE_FLEET_FACTOR, RECONCILE_S
from kvstore.up.agent.view import followed_keys

_SERVICES = {"key": ROOT.encode(), "range_end": prefix_end(ROOT.encode())}
_EMPTY = prepared(pb.MemberListRequest())


class Record(NamedTuple):
    key: bytes
    value: bytes


class Process:
    """Uses one member at a time, and tries the others in turn when that fails. A subclass opens its streams in
    _begin(), and forgets them in _end()."""

    def __init__(self, context, source, endpoints, *, prefers_first):
        """A process that `prefers_first` connects to all members at its start, as it does to find the leader."""
        self.link, self.answered_at_s, self.response_count = None, 0.0, 0
        self._loop, self._new_link = asyncio.get_running_loop(), partial(Link, context, source)
        first, *others = endpoints if prefers_first else random.sample(endpoints, len(endpoints))
        self._endpoints, self._links = [first, *random.sample(others, len(others))], {}
        self._failure_count, self._pauses, self._attempt = 0, None, None
        for endpoint in others if prefers_first else ():
            self._link_to(endpoint)
        self._loop.call_soon(self._connect)

    @property
    def ttl_s(self):
        return 0.0

    def _link_to(self, endpoint):
        if endpoint not in self._links or self._links[endpoint].is_lost:
            self._links[endpoint] = self._new_link(endpoint, self._on_link)
        return self._links[endpoint]

    def _connect(self):
        self._attempt = self._loop.call_later(DIAL_TIMEOUT_S, self._fail)
        self._on_link(self._link_to(self._endpoints[0]))

    def _on_link(self, link):
        if self._attempt is None or link is not self._links.get(self._endpoints[0]):
            return
        if link.is_lost:
            self._fail()
        elif link.is_ready:
            self._attempt.cancel()
            self.link, self._attempt = link, None
            self._begin()

    def _fail(self, successor=None):
        """Leaves the present member for `successor` or the next one. Pauses after all members have failed."""
        if self._attempt is not None:
            self._attempt.cancel()
        if self.link is not None:
            self._end()
        self.link = self._attempt = None
        position = 1 if successor is None else self._endpoints.index(successor)
        self._endpoints = self._endpoints[position:] + self._endpoints[:position]
        self._failure_count += 1
        self._pauses = self._pauses or store_backoff(self.ttl_s)
        is_round_over = not self._failure_count % len(self._endpoints)
        self._loop.call_later(self._pauses.next_s() if is_round_over else 0, self._connect)

    def _succeed(self):
        self._failure_count, self._pauses = 0, None
        self.response_count += 1


class Proxy(Process):
    """Watches all services and asks for hints. It discards the events, and never lists the services."""

    is_watching = False

    def _begin(self):
        watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(**_SERVICES))
        self._streams = [
            self.link.open(methods.WATCH.path, self._on_events, prepared(watch)),
            self.link.open(methods.HINTS.path, lambda data: None, prepared(HintsRequest(**_SERVICES))),
        ]

    def _on_events(self, data):
        if data is None:
            return self._fail()
        self.is_watching, self.answered_at_s = True, time.monotonic()
        self._succeed()

    def _end(self):
        self.is_watching = False
        for stream in self._streams:
            self.link.cancel(stream)


class Announcer(Process):
    """Keeps records announced through kvstore.v1.Readiness. `answered_at_s` is the time of the oldest of their latest
    responses."""

    def __init__(self, *arguments, records, ttl_ms, grace_ms, **options):
        super().__init__(*arguments, **options)
        self._ttl_ms, self._phase = ttl_ms, random.random()
        self._answered_at_s, self._streams, self._timers, self._late_timer = {}, {}, {}, None
        for record in records:
            lease_id = random.getrandbits(63) | 1
            machine = StreamMachine(lease_id, ttl_ms, grace_ms, lambda one: one.value, take_over=False)
            machine.want(record)
            machine.stored_key, self._answered_at_s[machine] = record.key, 0.0

    @property
    def ttl_s(self):
        return min(machine.granted_ttl_ms for machine in self._answered_at_s) / 1000

    def _begin(self):
        for machine in self._answered_at_s:
            self.link.reserve(machine.granted_ttl_ms / 1000)
            self._streams[machine] = self.link.open(
                methods.ANNOUNCE.path, partial(self._on_response, machine)
            )
            self._send(machine, machine.opened())

    def _send(self, machine, request):
        self.link.send(self._streams[machine], prepared(request))
        if self._late_timer is None:
            late_s = self.ttl_s / 6 * machine.patience
            give_up_at = self._loop.time() + late_s + max(self._ttl_ms / 1000, TIMEOUT_S) * machine.patience
            self._late_timer = self._loop.call_later(late_s, self._on_late, late_s, give_up_at)

    def _on_response(self, machine, data):
        if data is None:
            return self._fail()
        self._succeed()
        request = machine.received(AnnounceResponse.FromString(data))
        self._answered_at_s[machine] = time.monotonic()
        self.answered_at_s = min(self._answered_at_s.values())
        self.link.reserve(machine.granted_ttl_ms / 1000)
        if self._late_timer is not None and not self._waiting():
            self._late_timer.cancel()
            self._late_timer = None
        if request is not None:
            return self._send(machine, request)
        interval_s = renewal_interval_s(self._ttl_ms, machine.granted_ttl_ms)
        pause_s = renewal_pause_s(interval_s, self._loop.time(), self._phase)
        self._timers[machine] = self._loop.call_later(
            pause_s, lambda: self._send(machine, machine.renewal_due())
        )

    def _waiting(self):
        return [machine for machine in self._streams if machine.awaits_response]

    def _on_late(self, late_s, give_up_at):
        """Checks the connection, and renews the leases through the other members. Moves to one that responds sooner."""
        if self._loop.time() >= give_up_at:
            return self._fail()
        timer = self._late_timer = self._loop.call_later(
            min(4 * late_s, give_up_at - self._loop.time()), self._on_late, late_s, give_up_at
        )

        def move(endpoint):
            if self._late_timer is timer:
                self._fail(endpoint)

        def on_renewal(endpoint, data):
            if data is not None:
                self._loop.call_later(late_s, move, endpoint)

        if self.answered_at_s:
            self.link.ping()
            for endpoint in self._endpoints[1:]:
                link = self._link_to(endpoint)
                for machine in self._waiting() if link.is_ready else ():
                    request = prepared(pb.LeaseKeepAliveRequest(ID=machine.lease_id))
                    link.open(
                        methods.LEASE_KEEP_ALIVE.path, partial(on_renewal, endpoint), request, is_last=True
                    )

    def _end(self):
        for timer in filter(None, [self._late_timer, *self._timers.values()]):
            timer.cancel()
        for machine, stream in self._streams.items():
            self.link.ignore(stream)
            self._loop.call_later(machine.granted_ttl_ms / 1000, self.link.cancel, stream)
            machine.closed(ConnectionLost("the stream has ended"))
        self._streams, self._timers, self._late_timer = {}, {}, None


class Agent(Announcer):
    """Keeps a host's status key announced. While a response is late, it only checks its connection."""

    def _on_late(self, late_s, give_up_at, pinged_at=0.0):
        now = self._loop.time()
        if self.link.liveness.heard_ago_s > now - pinged_at:
            return self.link.abort()
        if now >= give_up_at:
            return self._fail()
        self._late_timer = self._loop.call_later(late_s, self._on_late, late_s, give_up_at, now)
        self.link.ping()


class LeaseHolder(Process):
    """Keeps each record under an ordinary lease, as an announcer does in etcd, and an agent of 0.9.0 in kvstore."""

    def __init__(self, *arguments, records, ttl_ms, **options):
        super().__init__(*arguments, **options)
        self._ttl_s, self._phase, self._task = round(ttl_ms / 1000), random.random(), None
        self._leases = dict.fromkeys(records, 0)

    def _begin(self):
        self._task = asyncio.create_task(self._hold(self.link))

    def _end(self):
        self._task.cancel()

    async def _hold(self, link):
        responses, streams = asyncio.Queue(), {}

        async def take(kind):
            async with asyncio.timeout(TIMEOUT_S):
                while (data := await responses.get()) is None:
                    if link.is_lost:
                        raise ConnectionResetError
            return kind.FromString(data)

        async def call(method, request):
            link.open(method.path, responses.put_nowait, prepared(request), is_last=True)
            return await take(method.response)

        with contextlib.suppress(OSError):
            while True:
                for record in [record for record, lease_id in self._leases.items() if not lease_id]:
                    lease_id = (await call(methods.LEASE_GRANT, pb.LeaseGrantRequest(TTL=self._ttl_s))).ID
                    await call(methods.PUT, pb.PutRequest(key=record.key, value=record.value, lease=lease_id))
                    self._leases[record] = lease_id
                for record, lease_id in self._leases.items():
                    if record not in streams:
                        streams[record] = link.open(methods.LEASE_KEEP_ALIVE.path, responses.put_nowait)
                    link.send(streams[record], prepared(pb.LeaseKeepAliveRequest(ID=lease_id)))
                for _ in self._leases:
                    renewed = await take(pb.LeaseKeepAliveResponse)
                    self._succeed()
                    if renewed.TTL <= 0:
                        self._leases = {key: one * (one != renewed.ID) for key, one in self._leases.items()}
                self.answered_at_s = time.monotonic()
                await asyncio.sleep(renewal_pause_s(self._ttl_s / 3, self._loop.time(), self._phase))
        self._fail()


def follow_cluster(agent, host_id, endpoints, new_link, ttl_s):
    """Makes the periodic requests of a host's agent: it reads its records, and probes each member on a new connection.
    `agent` is the process that holds the status key, for which it has asked for `ttl_s`."""
    reads = [pb.RequestOp(request_range=pb.RangeRequest(key=key.encode())) for key in followed_keys(host_id)]
    loop = asyncio.get_running_loop()
    probe_s = RECONCILE_S if isinstance(agent, LeaseHolder) else PROBE_S  # 0.9.0 probes at every read

    def describe(link):
        if link.is_ready:
            link.open(DESCRIBE.path, lambda data: link.abort(), _EMPTY, is_last=True)

    def probe():
        loop.call_later(probe_s, probe)
        for endpoint in endpoints:
            new_link(endpoint, describe)

    def read_s():
        return RECONCILE_S * (LARGE_FLEET_FACTOR if agent.ttl_s > ttl_s else 1)

    def read():
        loop.call_later(read_s(), read)
        if agent.link is not None:
            agent.link.open(methods.MEMBER_LIST.path, lambda data: None, _EMPTY, is_last=True)
            agent.link.open(
                methods.TXN.path, lambda data: None, prepared(pb.TxnRequest(success=reads)), is_last=True
            )

    loop.call_later(random.random() * probe_s, probe)
    loop.call_later(random.random() * read_s(), read)
