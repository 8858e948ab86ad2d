"""Hosts that start at the same time, as `kvctl announce folder` does: a process that plays many of them.

    python -m benchmarks.cases.hosts.arriving_hosts '{"endpoints": […], "first": 0, "count": 2500, "within_s": 10, …}'

Each host connects to every member, asks which one leads, and announces its instances there, each on a stream of its
own. Whatever fails is repeated with kvctl's timeouts and pauses. The process prints a line of JSON when it is ready,
and one for each line on stdin, with what has happened so far; the line `begin` lets the hosts arrive.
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

from benchmarks.cases.hosts.instances import instance, trusting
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
    """Of all hosts of this process."""

    def __init__(self):
        self.announced = 0
        self.last_announced_at = 0.0  # monotonic seconds
        self.took_s = []  # from a host's start until its instance was announced
        self.problems = Counter()
        self.lost = 0  # instances that were withdrawn though their host was there


class Host:
    def __init__(self, number, options, tls, figures):
        self._number = number
        self._endpoints = random.sample(options["endpoints"], len(options["endpoints"]))
        self._instances = options["instances"]
        self._ttl_ms = options["ttl_ms"]
        self._tls = tls
        self._figures = figures
        self._connections = {}
        self._phase = random.random()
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
        known = self._connections.get(endpoint)
        if known is None or (known.done() and (known.exception() or known.result().failure)):
            known = asyncio.ensure_future(RawConnection.connect(endpoint, self._tls))
            self._connections[endpoint] = known
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            return await asyncio.shield(known)

    async def _prefer_leader(self):
        async def leads(endpoint):
            with contextlib.suppress(OSError, CallFailed, TimeoutError):
                async with asyncio.timeout(LEADER_TIMEOUT_S):
                    connection = await self._connect(endpoint)
                    answer = await connection.ask(STATUS.path, StatusRequest().SerializeToString())
                    status = StatusResponse.FromString(answer)
                    return status.leader == status.header.member_id
            return False

        found = await asyncio.gather(*(leads(endpoint) for endpoint in self._endpoints))
        self._endpoints = [each for _, each in sorted(zip(found, self._endpoints, strict=True), reverse=True)]

    async def _keep_announced(self, one):
        lease_id = random.getrandbits(62) | 1
        pauses = store_backoff()
        is_known = is_counted = False
        patience = 1
        while True:
            for endpoint in self._endpoints:
                try:
                    stream = await AnnouncedStream.open(await self._connect(endpoint))
                    try:
                        if not is_known:
                            await stream.ask(PROBE, patience)
                        is_known = True
                        ttl_ms = await stream.announce(one, lease_id, self._ttl_ms, patience)
                        if not is_counted:
                            self._count()
                        is_counted = True
                        pauses, patience = store_backoff(ttl_ms / 1000), 1
                        await self._renew(stream, ttl_ms)
                    finally:
                        stream.close()
                except Lost:
                    self._figures.lost += 1
                except (OSError, CallFailed, TimeoutError) as problem:
                    if isinstance(problem, TimeoutError):
                        patience = min(2 * patience, MAX_PATIENCE)
                    self._figures.problems[str(problem)[:80] or type(problem).__name__] += 1
            await asyncio.sleep(pauses.next_s())

    def _count(self):
        figures = self._figures
        figures.announced += 1
        figures.last_announced_at = time.monotonic()
        figures.took_s.append(figures.last_announced_at - self._started_at)

    async def _renew(self, stream, ttl_ms):
        while True:
            await stream.wait(renewal_pause_s(ttl_ms / 3000, time.monotonic(), self._phase))
            answer = await stream.ask(KEEP_ALIVE)
            if answer.kind == AnnounceResponse.LOST:
                raise Lost
            ttl_ms = max(self._ttl_ms, answer.ttl_ms)  # shorter again once fewer arrive, as for kvctl


class AnnouncedStream:
    def __init__(self, connection):
        self._connection = connection
        self._answer = None
        self._ended = asyncio.get_running_loop().create_future()
        self._status = ""
        self._number = connection.open(ANNOUNCE.path, self._receive, self._end)

    @classmethod
    async def open(cls, connection):
        return cls(connection)

    async def announce(self, one, lease_id, ttl_ms, patience):
        """Returns the TTL that the store has given."""
        announcement = Announcement(key=one.key, value=encode(one), lease_id=lease_id, ttl_ms=ttl_ms)
        answer = await self.ask(AnnounceRequest(announce=announcement).SerializeToString(), patience)
        return answer.ttl_ms or ttl_ms

    async def ask(self, request, patience=1):
        if self._ended.done():
            raise CallFailed(self._status)
        self._answer = asyncio.get_running_loop().create_future()
        self._connection.send(self._number, request)
        async with asyncio.timeout(ANSWER_TIMEOUT_S * patience):
            return await self._answer

    async def wait(self, seconds):
        """Raises CallFailed as soon as the stream ends."""
        await asyncio.wait((self._ended,), timeout=seconds)
        if self._ended.done():
            raise CallFailed(self._status)

    def _receive(self, message):
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(AnnounceResponse.FromString(message))

    def _end(self, status):
        self._status = status or "the stream ended"
        if not self._ended.done():
            self._ended.set_result(None)
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(CallFailed(self._status))

    def close(self):
        if not self._ended.done():
            self._connection.reset(self._number)


async def main(options):
    tls = trusting() if options["tls"] else None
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
                asyncio.ensure_future(each.run(random.uniform(0, options["within_s"]))) for each in hosts
            ]
        report = {
            "announced": figures.announced,
            "last_announced_at": figures.last_announced_at,
            "slowest_s": percentile(figures.took_s, 0.99) if figures.took_s else 0.0,
            "problems": dict(figures.problems.most_common(8)),
            "lost": figures.lost,
        }
        print(json.dumps(report), flush=True)
    os._exit(0)  # without a word to the members, like a machine without power


if __name__ == "__main__":
    uvloop.run(main(json.loads(sys.argv[1])))
