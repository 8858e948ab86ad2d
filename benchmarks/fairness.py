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

    def longest_ms(self, without=()):
        """without: members that do not count."""
        left_out = {f"{member.program.pid}.turn" for member in without}
        paths = [path for path in self._folder.glob("*.turn") if path.name not in left_out]
        return 1e3 * max(struct.unpack("d", path.read_bytes())[0] for path in paths)


async def measure_calls(bench, cluster, sizes, meters, on_etcd):
    """Yields for each call its name, the longest turn and the longest wait, in milliseconds."""
    leader = await leader_of(cluster)
    scene = Scene(leader.endpoint, await RawConnection.connect(leader.endpoint), sizes, cluster)
    await fill(bench, scene)
    term, beside = await term_of(scene), LightClient(leader.endpoint)
    await beside.start()
    for call in CALLS:
        if (on_etcd and not call.on_etcd) or not re.search(bench.rows, call.name):
            continue
        if call.needs_followers and len(cluster.members) == 1:
            continue
        scene.behind.clear()
        async with beside:
            if meters is not None:
                meters.reset()
            try:
                await call.work(scene)
            except (CallFailed, LoadFailed, TimeoutError) as problem:
                bench.say(f"{call.name}: {type(problem).__name__}: {problem}")
                await until_it_writes(scene)
            await asyncio.sleep(0.2)
            busy_ms = meters.longest_ms(scene.behind) if meters is not None else 0.0
        before, term = term, await term_of(scene)
        bench.say(
            f"{call.name:<45}{busy_ms:9.1f} ms busy {1e3 * beside.longest_s:9.1f} ms wait"
            + (f"  {term - before} elections" if term != before else "")
        )
        if len(cluster.members) > 1:
            await lead_again(scene)
            term = await term_of(scene)
        yield call.name, busy_ms, 1e3 * beside.longest_s
    await beside.stop()


async def until_it_writes(scene):
    """A server may go on with a call that has timed out, and the next row must not pay for that."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            with contextlib.suppress(CallFailed):
                return await scene.ask(KV + "Put", PUT_OP.request_put, pb.PutResponse)
            await asyncio.sleep(0.1)


async def term_of(scene):
    return int((await scene.ask(MAINTENANCE + "Status", pb.StatusRequest(), pb.StatusResponse)).raftTerm)
