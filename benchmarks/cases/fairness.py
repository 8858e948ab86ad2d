"""Measures how one large request affects other clients: the longest iteration of the leader's event loop, and the
longest wait of a client that sends one small put at a time.

Iterations are measured in CPU time by instrumented members (metered_member.py), so other load hardly affects them. The
wait is measured on ordinary members, and compared with etcd. The requests (fairness_calls.py) run against an ordinary
amount of data, and against ten times as much.
"""

import asyncio
import contextlib
import math
import re
import struct
import sys
import time
from statistics import median

from benchmarks.cases.fairness_calls import (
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
    move_leader,
)
from benchmarks.harness.bench import leader_of
from benchmarks.harness.light_client import LightClient
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import CallFailed, RawConnection
from benchmarks.reports.figures import KVSTORE, Figure
from kvstore.pb import etcdserverpb_pb2 as pb
from tools.launcher.process import Programs

REPEATS, REPEATED_S = 11, 6.0
"""A short call is repeated up to REPEATS times or for REPEATED_S seconds, and the median counts, because a single
call may coincide with a database sync in either server."""
TURN_MS_MAX, CLUSTERS_MAX = 25.0, 3
"""A call that causes an iteration longer than TURN_MS_MAX is measured again, in up to CLUSTERS_MAX clusters."""
LOG_LINES = 12  # lines of each member's log that are shown after an unexpected election


async def measure(bench):
    figures = []
    for sizes in bench.size((USUAL, TENFOLD), (USUAL,))[: 1 + (bench.keys >= TENFOLD.keys)]:
        busy = {}
        waits = {}
        calls = [call for call in CALLS if re.search(bench.rows, call.name)]
        for server in bench.alternate():
            # Instrumented members are slower, so the client's wait is measured on ordinary members.
            if server == KVSTORE:
                for name, busy_ms in (await longest_turns(bench, sizes, calls)).items():
                    busy.setdefault(name, []).append(busy_ms)
            bench.say(f"{server}: {sizes}")
            server_calls = [call for call in calls if server == KVSTORE or call.on_etcd]
            async for name, _, wait_ms in measure_calls(
                bench, bench.program(server), sizes, server_calls, None
            ):
                waits.setdefault(name, {}).setdefault(server, []).append(wait_ms)
        group = f"{sizes.keys:,} keys"
        figures += [
            Figure(f"Longest event loop iteration, {group}", name, "ms", {KVSTORE: values})
            for name, values in busy.items()
        ]
        figures += [
            Figure(f"Longest wait of a put, {group}", name, "ms", values) for name, values in waits.items()
        ]
    return figures


async def longest_turns(bench, sizes, calls):
    """Returns the longest event loop iteration in milliseconds, by call name. A stall of a virtual machine counts as
    CPU time, which can only lengthen an iteration. A call with a long iteration is therefore repeated in a new
    cluster, and the shorter result counts."""
    longest_ms = {}
    for _ in range(bench.size(CLUSTERS_MAX, 1)):
        bench.say(f"{KVSTORE}: {sizes}, turns")
        meters = Meters(bench.folder)
        async for name, busy_ms, _ in measure_calls(bench, str(meters.program), sizes, calls, meters):
            if longest_ms.get(name, math.inf) > TURN_MS_MAX:
                longest_ms[name] = min(busy_ms, longest_ms.get(name, math.inf))
        slow_calls = [call for call in calls if longest_ms.get(call.name, 0.0) > TURN_MS_MAX]
        if not slow_calls:
            break
        calls = [call for call in calls[: calls.index(slow_calls[-1]) + 1] if call.once or call in slow_calls]
    return longest_ms


async def start(bench, program, programs):
    folder = bench.folder / f"fairness-{len(list(bench.folder.iterdir()))}"
    folder.mkdir()
    members, quota = bench.size(3, 1), f"--quota-backend-bytes={8 << 30}"
    return await bench.place.start(program, folder, programs, members, [quota], "http")


class Meters:
    """Creates the program of an instrumented member, and reads the longest event loop iteration of all such members."""

    def __init__(self, folder):
        self._folder = folder
        self.program = folder / "metered-member"
        self.program.write_text(
            f'#!/bin/sh\nexec {sys.executable} -m benchmarks.harness.metered_member {folder}/$$.turn "$@"\n'
        )
        self.program.chmod(0o755)

    def reset(self):
        for path in self._folder.glob("*.turn"):
            with path.open("r+b") as file:
                file.write(bytes(8))

    def longest_ms(self):
        return 1e3 * max(struct.unpack("d", path.read_bytes())[0] for path in self._folder.glob("*.turn"))


async def measure_calls(bench, program, sizes, calls, meters):
    """Fills a new cluster. For each call, yields its name, the longest iteration and the longest wait, in
    milliseconds."""
    async with Programs() as programs:
        cluster = await start(bench, program, programs)
        leader = await leader_of(cluster)
        scene = Scene(leader.endpoint, await RawConnection.connect(leader.endpoint), sizes, cluster)
        await fill(bench, scene)
        light_client = LightClient(leader.endpoint)
        await light_client.start()
        for call in calls:
            if len(cluster.members) > 1 or not call.needs_followers:
                yield call.name, *await measure_call(bench, call, scene, light_client, meters)
        await light_client.stop()


async def measure_call(bench, call, scene, light_client, meters):
    members = scene.cluster.members
    if meters is not None:
        meters.reset()
    log_lengths = [len(member.lines) for member in members]
    waits_ms, elections, deadline = [], 0, time.monotonic() + REPEATED_S
    for _ in range(1 if call.once or meters is not None else bench.size(REPEATS, 1)):
        term = await term_of(scene)
        async with light_client:
            await run(bench, call, scene)
        waits_ms.append(1e3 * light_client.longest_s)
        busy_ms = meters.longest_ms() if meters is not None else 0.0
        elections += await term_of(scene) - term
        if len(members) > 1:
            await lead_again(scene)
        if time.monotonic() > deadline:
            break
    bench.say(
        f"{call.name:<45}{busy_ms:9.1f} ms busy {median(waits_ms):9.1f} ms wait"
        + (f"  {elections} elections" if elections else "")
    )
    if elections and call.work is not move_leader:
        for member, first in zip(members, log_lengths):
            for line in member.lines[first : first + LOG_LINES]:
                bench.say(f"  {member.name}: {line}")
    return busy_ms, median(waits_ms)


async def run(bench, call, scene):
    try:
        await call.work(scene)
    except (CallFailed, LoadFailed, TimeoutError) as problem:
        bench.say(f"{call.name}: {type(problem).__name__}: {problem}")
        await wait_until_writable(scene)
    await asyncio.sleep(0.2)


async def wait_until_writable(scene):
    """Waits until a put succeeds. A server may continue a call that has timed out, which must not slow the next row."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            with contextlib.suppress(CallFailed):
                return await scene.ask(KV + "Put", PUT_OP.request_put, pb.PutResponse)
            await asyncio.sleep(0.1)


async def term_of(scene):
    return int((await scene.ask(MAINTENANCE + "Status", pb.StatusRequest(), pb.StatusResponse)).raftTerm)
