"""Measures gets of one member, alone and with a read-only member on the same host.
Two clusters of one member each show the most that the machine allows, whose cores the clients need too."""

import asyncio
import sys
import time
from functools import partial
from itertools import chain, cycle, islice
from pathlib import Path

from benchmarks.harness.bench import client_of
from benchmarks.harness.raw_client import RepeatedCall
from benchmarks.harness.rows import GET, RANGE
from benchmarks.reports.figures import KVSTORE, Figure
from kvstore.pb.etcdserverpb_pb2 import RangeRequest
from tools.launcher.process import Programs

CONNECTIONS, STREAMS = 8, 32
TURN_S = 0.2
WARM_UP_S = 0.5
MARK = "the end of the value"
KINDS = {"linearizable": GET, "serializable": RangeRequest(key=GET.key, serializable=True)}


async def measure(bench):
    async with bench.apart(KVSTORE, 1) as alone, bench.apart(KVSTORE, 1) as both, Programs() as programs:
        await _fill(alone, both)
        await _add_reader(bench.place, both, programs)
        setups = {
            "alone": alone.members,
            "with a read-only member": both.members,
            "two that share nothing": [alone.members[0], both.members[0]],
        }
        return await _compare(bench, "one member", setups)


async def _fill(*clusters):
    for cluster in clusters:
        async with client_of(cluster) as client:
            await client.put(GET.key.decode(), MARK.rjust(256))


async def _compare(bench, where, setups):
    """setups: the members that are asked, by name. The others are compared with the first."""
    figures = []
    for kind, request in KINDS.items():
        group = f"{where}: {kind} gets, {CONNECTIONS} x {STREAMS} in flight"
        clients = [await _connect(members, request) for members in setups.values()]
        for each in clients:
            await _gets(each, WARM_UP_S)
        # In short turns, because the machine's own speed changes.
        turns = [[await _gets(each, TURN_S) for each in clients] for _ in range(10 * bench.turns)]
        for transport, _ in chain(*clients):
            transport.abort()
        for at, who in enumerate(setups):
            figures.append(Figure(group, who, "/s", {KVSTORE: [turn[at] for turn in turns]}))
            if at:
                ratios = [turn[at] / turn[0] for turn in turns]
                figures.append(Figure(group, f"{who}: times as many", "", {KVSTORE: ratios}))
    return figures


async def _connect(members, request):
    """Each member has as many connections."""
    loop, opened = asyncio.get_running_loop(), []
    for member in islice(cycle(members), CONNECTIONS):
        call = partial(
            RepeatedCall, member.endpoint, RANGE, request.SerializeToString(), MARK.encode(), STREAMS
        )
        opened.append(await loop.create_connection(call, *member.endpoint.split(":")))
    return opened


async def _gets(opened, seconds):
    """Gets a second."""
    calls = [each for _, each in opened]
    began, before = time.monotonic(), sum(each.answered for each in calls)
    for each in calls:
        each.start()
    await asyncio.sleep(seconds)
    rate = (sum(each.answered for each in calls) - before) / (time.monotonic() - began)
    for each in calls:
        each.is_running = False
    await asyncio.sleep(0.01)  # for the last replies
    return rate


async def _add_reader(place, cluster, programs):
    first = cluster.members[0]
    reader = first.sibling("reader")
    *launcher, server = first.program
    reader.program = [*launcher, *place.share_of_cpu("reader"), server]
    added = await asyncio.create_subprocess_exec(
        *(str(Path(sys.executable).parent / "kvctl"), f"--endpoints={first.endpoint}", "member", "add"),
        *(reader.name, f"--peer-urls={reader.peer_url}", "--read-only"),
        stdout=asyncio.subprocess.DEVNULL,
    )
    assert await added.wait() == 0, "the member was not added"
    cluster.members.append(reader)
    reader.join(cluster.initial_cluster)
    programs.start_process(reader)
    await reader.until_ready()
