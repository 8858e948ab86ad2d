"""A process that simulates many hosts which start at the same time and act like `kvctl announce folder`.

    python -m benchmarks.cases.hosts.arriving_hosts '{"endpoints": […], "first": 0, "count": 2500, "within_s": 10, …}'

Each host connects to every member, finds the leader, and announces its instances there, each on a separate stream.
Failed steps are retried with kvctl's timeouts and backoff. The process prints a line of JSON when it is ready, and
responds to each line on stdin with its statistics so far. The line `begin` starts the hosts.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import sys
import time
from collections import Counter

import uvloop

from benchmarks.cases.hosts.instances import instance, unverified_tls_context
from benchmarks.harness.raw_client import CallFailed, RawConnection
from benchmarks.reports.figures import percentile
from kvstore.client.rpc.methods import ANNOUNCE, STATUS
from kvstore.pb.etcdserverpb_pb2 import StatusRequest, StatusResponse
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest, AnnounceResponse, KeepAlive, Withdraw
from kvstore.services.readiness.retry_backoff import store_backoff
from kvstore.services.readiness.stream_machine import MAX_PATIENCE
from kvstore.services.readiness.streamed import renewal_pause_s
from kvstore.shared.instance import encode

DIAL_TIMEOUT_S = 2.0
ANSWER_TIMEOUT_S = 5.0
LEADER_TIMEOUT_S = 0.25
PROBE = AnnounceRequest(withdraw=Withdraw()).SerializeToString()
KEEP_ALIVE = AnnounceRequest(keep_alive=KeepAlive()).SerializeToString()


class Lost(Exception):
    """The store has withdrawn the instance because it was not renewed in time."""


class Figures:
    """The statistics of all hosts in this process."""

    def __init__(self):
        self.announced = 0
        self.last_announced_at = 0.0  # monotonic seconds
        self.took_s = []  # from a host's start until its instance was announced
        self.problems = Counter()
        self.lost = 0  # instances that were withdrawn although their host was running


class Host:
    def __init__(self, number, options, tls, figures):
        self._number = number
        self._endpoints = random.sample(options["endpoints"], len(options["endpoints"]))
        self._instances = options["instances"]
        self._ttl_ms = options["ttl_ms"]
        self._tls = tls
        self._figures = figures
        self._connections = {}
        self._renewal_phase = random.random()
        self._started_at = 0.0

    async def run(self, after_s):
        await asyncio.sleep(after_s)
        self._started_at = time.monotonic()
        await self._prefer_leader()
        async with asyncio.TaskGroup() as group:
            for number in range(self._instances):
                group.create_task(self._keep_announced(instance(self._number, number)))

    async def _connect(self, endpoint):
        """All instances of the host share a connection to each member."""
        connecting = self._connections.get(endpoint)
        if connecting is None or (
            connecting.done() and (connecting.exception() or connecting.result().failure)
        ):
            connecting = asyncio.ensure_future(RawConnection.connect(endpoint, self._tls))
            self._connections[endpoint] = connecting
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            return await asyncio.shield(connecting)

    async def _prefer_leader(self):
        async def leads(endpoint):
            with contextlib.suppress(OSError, CallFailed, TimeoutError):
                async with asyncio.timeout(LEADER_TIMEOUT_S):
                    connection = await self._connect(endpoint)
                    response = await connection.ask(STATUS.path, StatusRequest().SerializeToString())
                    status = StatusResponse.FromString(response)
                    return status.leader == status.header.member_id
            return False

        is_leader = await asyncio.gather(*(leads(endpoint) for endpoint in self._endpoints))
        self._endpoints = [
            endpoint for _, endpoint in sorted(zip(is_leader, self._endpoints, strict=True), reverse=True)
        ]

    async def _keep_announced(self, host_instance):
        lease_id = random.getrandbits(62) | 1
        backoff = store_backoff()
        is_probed = is_counted = False
        timeout_factor = 1
        while True:
            for endpoint in self._endpoints:
                try:
                    stream = await AnnouncedStream.open(await self._connect(endpoint))
                    try:
                        if not is_probed:
                            await stream.ask(PROBE, timeout_factor)
                        is_probed = True
                        ttl_ms = await stream.announce(host_instance, lease_id, self._ttl_ms, timeout_factor)
                        if not is_counted:
                            self._count()
                        is_counted = True
                        backoff, timeout_factor = store_backoff(ttl_ms / 1000), 1
                        await self._renew(stream, ttl_ms)
                    finally:
                        stream.close()
                except Lost:
                    self._figures.lost += 1
                except (OSError, CallFailed, TimeoutError) as problem:
                    if isinstance(problem, TimeoutError):
                        timeout_factor = min(2 * timeout_factor, MAX_PATIENCE)
                    self._figures.problems[str(problem)[:80] or type(problem).__name__] += 1
            await asyncio.sleep(backoff.next_s())

    def _count(self):
        figures = self._figures
        figures.announced += 1
        figures.last_announced_at = time.monotonic()
        figures.took_s.append(figures.last_announced_at - self._started_at)

    async def _renew(self, stream, ttl_ms):
        while True:
            await stream.wait(renewal_pause_s(ttl_ms / 3000, time.monotonic(), self._renewal_phase))
            response = await stream.ask(KEEP_ALIVE)
            if response.kind == AnnounceResponse.LOST:
                raise Lost
            ttl_ms = max(self._ttl_ms, response.ttl_ms)  # as in kvctl, the TTL shrinks again after the rush


class AnnouncedStream:
    def __init__(self, connection):
        self._connection = connection
        self._response = None
        self._ended = asyncio.get_running_loop().create_future()
        self._status = ""
        self._stream = connection.open(ANNOUNCE.path, self._receive, self._end)

    @classmethod
    async def open(cls, connection):
        return cls(connection)

    async def announce(self, host_instance, lease_id, ttl_ms, timeout_factor):
        """Returns the TTL that the store has granted."""
        announcement = Announcement(
            key=host_instance.key, value=encode(host_instance), lease_id=lease_id, ttl_ms=ttl_ms
        )
        response = await self.ask(AnnounceRequest(announce=announcement).SerializeToString(), timeout_factor)
        return response.ttl_ms or ttl_ms

    async def ask(self, request, timeout_factor=1):
        if self._ended.done():
            raise CallFailed(self._status)
        self._response = asyncio.get_running_loop().create_future()
        self._connection.send(self._stream, request)
        async with asyncio.timeout(ANSWER_TIMEOUT_S * timeout_factor):
            return await self._response

    async def wait(self, seconds):
        """Raises CallFailed as soon as the stream ends."""
        await asyncio.wait((self._ended,), timeout=seconds)
        if self._ended.done():
            raise CallFailed(self._status)

    def _receive(self, message):
        if self._response is not None and not self._response.done():
            self._response.set_result(AnnounceResponse.FromString(message))

    def _end(self, status):
        self._status = status or "the stream ended"
        if not self._ended.done():
            self._ended.set_result(None)
        if self._response is not None and not self._response.done():
            self._response.set_exception(CallFailed(self._status))

    def close(self):
        if not self._ended.done():
            self._connection.reset(self._stream)


async def main(options):
    tls = unverified_tls_context() if options["tls"] else None
    figures = Figures()
    hosts = [Host(options["first"] + number, options, tls, figures) for number in range(options["count"])]
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    running = []
    print(json.dumps({}), flush=True)
    async for line in reader:
        if line.strip() == b"begin":
            running += [
                asyncio.ensure_future(host.run(random.uniform(0, options["within_s"]))) for host in hosts
            ]
        report = {
            "announced": figures.announced,
            "last_announced_at": figures.last_announced_at,
            "slowest_s": percentile(figures.took_s, 0.99) if figures.took_s else 0.0,
            "problems": dict(figures.problems.most_common(8)),
            "lost": figures.lost,
        }
        print(json.dumps(report), flush=True)
    os._exit(0)  # exit without withdrawing the instances


if __name__ == "__main__":
    uvloop.run(main(json.loads(sys.argv[1])))
