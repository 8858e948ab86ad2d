"""Measures gets of one member alone, and with a read-only one at the same port, which uses another core. With --cpu 0.5
each has half a core, so that on a machine with two the clients have the other one."""

import asyncio
import sys
from pathlib import Path

from benchmarks.bench import client_of
from benchmarks.cpu import cpu_s
from benchmarks.figures import KVSTORE, Figure
from benchmarks.load import Shape, run_h2load, write_request
from benchmarks.rows import GET, RANGE
from kvstore.pb.etcdserverpb_pb2 import RangeRequest
from tools.cluster import MemberProcess
from tools.programs import free_ports

REUSE = "--socket-reuse-port"
KINDS = {"linearizable": GET, "serializable": RangeRequest(key=GET.key, serializable=True)}


async def measure(bench):
    # Many connections, since the system spreads them at random; a time, since one member may get more of them.
    shape = Shape(32, 8, seconds=bench.size(3, 1))
    async with bench.apart(KVSTORE, 1, [REUSE]) as alone, bench.apart(KVSTORE, 1, [REUSE]) as both:
        for cluster in (alone, both):
            async with client_of(cluster) as client:
                await client.put(GET.key.decode(), "v" * 256)
        await _add_reader(bench.place, both)
        figures = []
        for kind, request in KINDS.items():
            group, body = f"{kind} gets, {shape} in flight", write_request(bench.folder, request)
            # In turns, because the machine's own speed changes.
            turns = [[await _gets(each, shape, body) for each in (alone, both)] for _ in range(bench.turns)]
            for at, who in enumerate(("one member", "and a read-only one")):
                figures += [
                    Figure(group, who, "/s", {KVSTORE: [turn[at][0] for turn in turns]}),
                    Figure(group, f"{who}: cores in use", "", {KVSTORE: [turn[at][1] for turn in turns]}),
                ]
            figures.append(
                Figure(group, "times as many", "", {KVSTORE: [two[0] / one[0] for one, two in turns]})
            )
    return figures


async def _gets(cluster, shape, body):
    """(gets a second, cores that the members use)."""
    before = _cpu_s(cluster)
    load = await run_h2load(f"http://{cluster.members[0].endpoint}{RANGE}", shape, body)
    return load.per_s, (_cpu_s(cluster) - before) / shape.seconds


def _cpu_s(cluster):
    return sum(cpu_s(member.program.pid) for member in cluster.members)


async def _add_reader(place, cluster):
    """Starts a read-only member that shares the client port of the first."""
    first, (port,) = cluster.members[0], free_ports(1)
    reader = MemberProcess(
        "reader",
        first.client_port,
        port,
        cluster.folder / "reader.etcd",
        host=first.host,
        peer_host=first.peer_host,
        within=[*first.within, *place.share_of_cpu("reader")],
    )
    added = await asyncio.create_subprocess_exec(
        *(str(Path(sys.executable).parent / "kvctl"), f"--endpoints={first.endpoint}", "member", "add"),
        *(reader.name, f"--peer-urls=http://{reader.peer_host}:{port}", "--read-only"),
        stdout=asyncio.subprocess.DEVNULL,
    )
    assert await added.wait() == 0, "the member was not added"
    cluster.members.append(reader)
    await cluster.launch(reader, "existing")
    await cluster.ready(reader)
