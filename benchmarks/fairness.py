"""Measures what one call costs everybody else: how long it keeps the leader's event loop busy in one turn, and how long
a client with one small put at a time waits beside it.

Turns are measured in CPU time, by members that measure themselves (metered_member.py), so other load on the machine
changes little. The wait is real time, of usual members, and compares with etcd. The calls (fairness_calls.py) meet
ordinary amounts of data, and ten times as much.
"""

import asyncio
import contextlib
import re
import struct
import sys
import time
from statistics import median

from benchmarks.bench import leader_of
from benchmarks.fairness_calls import (
    CALLS,
    KV,
    LIMIT_S,
    MAINTENANCE,
    PUT_OP,
    TENFOLD,
    USUAL,
    Scene,
    fill,
    lead_again,
)
from benchmarks.figures import KVSTORE, Figure
from benchmarks.light_client import LightClient
from benchmarks.load import LoadFailed
from benchmarks.raw_client import CallFailed, RawConnection
from kvstore.pb import etcdserverpb_pb2 as pb
from tools.programs import Programs

REPEATS, REPEATED_S = 7, 6.0
"""A short call is repeated, and the median counts: a single one may meet a sync of the database, in either server."""


async def measure(bench):
    figures = []
    for sizes in bench.size((USUAL, TENFOLD), (USUAL,))[: 1 + (bench.keys >= TENFOLD.keys)]:
        busy = {}
        waits = {}
        for server in bench.alternate():
            # Members that measure themselves are slower, so others show how long a client waits.
            for metered in (True, False) if server == KVSTORE else (False,):
                bench.say(f"{server}: {sizes}{', turns' if metered else ''}")
                async with Programs() as programs:
                    meters = Meters(bench.folder) if metered else None
                    program = bench.program(server) if meters is None else str(meters.program)
                    cluster = await start(bench, program, programs)
                    on_etcd = server != KVSTORE
                    async for name, busy_ms, wait_ms in measure_calls(bench, cluster, sizes, meters, on_etcd):
                        if metered:
                            busy.setdefault(name, []).append(busy_ms)
                        else:
                            waits.setdefault(name, {}).setdefault(server, []).append(wait_ms)
        group = f"{sizes.keys:,} keys"
        figures += [Figure(f"busy, {group}", name, "ms", {KVSTORE: each}) for name, each in busy.items()]
        figures += [Figure(f"wait, {group}", name, "ms", each) for name, each in waits.items()]
    return figures


async def start(bench, program, programs):
    folder = bench.folder / f"fairness-{len(list(bench.folder.iterdir()))}"
    folder.mkdir()
    members, quota = bench.size(3, 1), f"--quota-backend-bytes={8 << 30}"
    return await bench.place.start(program, folder, programs, members, [quota], "http")


class Meters:
    """The longest turn of any member of a cluster."""

    def __init__(self, folder):
        self._folder = folder
        self.program = folder / "metered-member"
        self.program.write_text(
            f'#!/bin/sh\nexec {sys.executable} -m benchmarks.metered_member {folder}/$$.turn "$@"\n'
        )
        self.program.chmod(0o755)

    def reset(self):
        for path in self._folder.glob("*.turn"):
            with path.open("r+b") as file:
                file.write(bytes(8))

    def longest_ms(self):
        return 1e3 * max(struct.unpack("d", path.read_bytes())[0] for path in self._folder.glob("*.turn"))


async def measure_calls(bench, cluster, sizes, meters, on_etcd):
    """Yields for each call its name, the longest turn and the longest wait, in milliseconds."""
    leader = await leader_of(cluster)
    scene = Scene(leader.endpoint, await RawConnection.connect(leader.endpoint), sizes, cluster)
    await fill(bench, scene)
    beside = LightClient(leader.endpoint)
    await beside.start()
    for call in CALLS:
        if (on_etcd and not call.on_etcd) or not re.search(bench.rows, call.name):
            continue
        if call.needs_followers and len(cluster.members) == 1:
            continue
        if meters is not None:
            meters.reset()
        waits_ms, elections, until = [], 0, time.monotonic() + REPEATED_S
        for _ in range(1 if call.once or meters is not None else bench.size(REPEATS, 1)):
            term = await term_of(scene)
            async with beside:
                await run(bench, call, scene)
            waits_ms.append(1e3 * beside.longest_s)
            busy_ms = meters.longest_ms() if meters is not None else 0.0
            elections += await term_of(scene) - term
            if len(cluster.members) > 1:
                await lead_again(scene)
            if time.monotonic() > until:
                break
        bench.say(
            f"{call.name:<45}{busy_ms:9.1f} ms busy {median(waits_ms):9.1f} ms wait"
            + (f"  {elections} elections" if elections else "")
        )
        yield call.name, busy_ms, median(waits_ms)
    await beside.stop()


async def run(bench, call, scene):
    try:
        await call.work(scene)
    except (CallFailed, LoadFailed, TimeoutError) as problem:
        bench.say(f"{call.name}: {type(problem).__name__}: {problem}")
        await until_it_writes(scene)
    await asyncio.sleep(0.2)


async def until_it_writes(scene):
    """A server may go on with a call that has timed out, and the next row must not pay for that."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            with contextlib.suppress(CallFailed):
                return await scene.ask(KV + "Put", PUT_OP.request_put, pb.PutResponse)
            await asyncio.sleep(0.1)


async def term_of(scene):
    return int((await scene.ask(MAINTENANCE + "Status", pb.StatusRequest(), pb.StatusResponse)).raftTerm)
