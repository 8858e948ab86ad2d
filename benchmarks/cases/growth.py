"""Measures CPU time at a usual size and at ten times that size, so that a cost that outgrows its job shows."""

import asyncio
import json
import re
import subprocess
import time
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from random import Random
from typing import NamedTuple

from benchmarks.cases.cpu import command_ms, cpu_s, own_cpu_s
from benchmarks.harness.bench import Bench, client_of
from benchmarks.harness.load import LoadFailed
from benchmarks.reports import sections
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
from kvstore.catalog.instance import Instance, encode
from kvstore.client import Client, Op
from tools.launcher.cluster import Member
from tools.launcher.ports import free_ports
from tools.launcher.programs import clean_environment, program_path

BOTH = (KVSTORE, ETCD)
REPETITIONS = 200
LAST_VALUE = {
    **dict.fromkeys(("-w=simple", "-w=fields", "-w=protobuf"), b"end"),
    "-w=json": b'"ZW5k"',
    "--hex": rb"\x65\x6e\x64",
}
"""How each output format prints the value with which a watch has caught up."""
IDLE_LOAD = 0.05
"""The share of a core below which a member has finished storing what a row has written."""


class Store(NamedTuple):
    """One member of a server, which a row has to itself."""

    bench: Bench
    server: str
    member: Member
    client: Client

    async def fill(self, pairs):
        puts = [Op.put(key, value) for key, value in pairs]
        for at in range(0, len(puts), 100):
            await self.client.txn([], puts[at : at + 100])

    async def member_ms(self, work, count):
        """Returns the member's CPU time for one call of `work`."""
        before_s = float("-inf")
        while (now_s := cpu_s(self.member.pid)) - before_s > IDLE_LOAD / 2:
            before_s = now_s
            await asyncio.sleep(0.5)
        for _ in range(count):
            await work()
        return (cpu_s(self.member.pid) - now_s) / count * 1000

    async def settle(self):
        """Waits until the member has stored all writes in its database, which a physical compaction requires."""
        await self.client.compact(
            (await self.client.put("settled", "")).revision, physical=True, timeout_s=60
        )

    def command(self, *words):
        """Returns the command line of this server's own client."""
        program = self.bench.kvctl if self.server == KVSTORE else program_path("etcdctl")
        return [program, f"--endpoints={self.member.endpoint}", *words]

    def command_ms(self, *words):
        """Returns the CPU time of a command. Raises LoadFailed."""
        return command_ms(self.command(*words))

    @asynccontextmanager
    async def running(self, *words):
        process = await asyncio.create_subprocess_exec(
            *self.command(*words), env=clean_environment(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        try:
            yield process
        finally:
            process.kill()
            await process.communicate()


async def filled_queue(store, kind, size):
    """Returns a queue whose values were written in bulk, with the keys that put() would give them."""
    prefix, now = "jobs/00000/" if kind == "priority_queue" else "jobs/", time.time_ns()
    await store.fill((f"{prefix}{now + number}-0000abcd", "v" * 100) for number in range(size))
    return getattr(store.client, kind)("jobs")


async def empty_queue(kind, store, size):
    queue = await filled_queue(store, kind, size)
    await store.client.delete("jobs/", prefix=True)

    async def put_and_get():
        await queue.put("job")
        await queue.get()

    return {f"{kind}: a put and a get, {{}} delivered": await store.member_ms(put_and_get, REPETITIONS)}


async def backlog(kind, store, size):
    """A queue reads a twentieth of its backlog ahead, so fewer values would omit that cost."""
    queue = await filled_queue(store, kind, size)
    await queue.get()
    count = size // 20 if kind == "queue" else min(REPETITIONS, size // 2)
    return {f"{kind}: a get from a backlog of {{}}": await store.member_ms(queue.get, count)}


async def acknowledge(queue):
    async with queue.claim():
        pass


async def claim_after_history(store, size):
    """The history has the keys that claims leave behind, too."""
    queue = await filled_queue(store, "queue", size)
    await store.fill((f"__jobs/claimed/1/{number}/{time.time_ns()}", "v" * 100) for number in range(size))
    for prefix in ("jobs/", "__jobs/"):
        await store.client.delete(prefix, prefix=True)

    async def put_and_claim():
        await queue.put("job")
        await acknowledge(queue)

    await put_and_claim()
    return {"queue: a put and a claim, {} delivered": await store.member_ms(put_and_claim, REPETITIONS)}


async def claim_from_backlog(store, size):
    queue = await filled_queue(store, "queue", size)
    await acknowledge(queue)
    return {
        "queue: a claim from a backlog of {}": await store.member_ms(partial(acknowledge, queue), size // 20)
    }


async def open_claims(store, size):
    queue = await filled_queue(store, "queue", size + REPETITIONS)
    async with AsyncExitStack() as blocks:
        for _ in range(size):
            await blocks.enter_async_context(queue.claim())
        cost_ms = await store.member_ms(partial(acknowledge, queue), REPETITIONS)
    return {"queue: a claim beside {} open claims": cost_ms}


async def deleted_keys(store, size):
    """Measures the first read of each range, because later ones skip the deleted keys."""
    figures = {}
    for limit in (1, 1000):
        await store.fill((f"{limit}/{number:08}", "") for number in range(size))
        await store.client.delete(f"{limit}/", prefix=True)
        read = partial(store.client.get, f"{limit}/", prefix=True, limit=limit)
        figures[f"a range with limit {limit} over {{}} deleted keys"] = await store.member_ms(read, 1)
    return figures


async def long_keys(store, size):
    """The keys share more bytes than fit into a key of LMDB. Each request addresses different keys, so that no cache
    answers it."""
    prefix, random = "deep/".ljust(600, "d"), Random(size)

    def key(number):
        return f"{prefix}{number:08}"

    async def load():
        await store.fill((key(number), "v" * 100) for number in range(size))
        await store.settle()

    async def put():
        await store.client.put(key(random.randrange(size)), "w" * 100)

    async def puts():
        for _ in range(10 * REPETITIONS):
            await put()
        await store.settle()

    async def get():
        await store.client.get(key(random.randrange(size)))

    async def read_range(count):
        first = random.randrange(size - count + 1)
        await store.client.get(key(first), range_end=key(first + count))

    name = "{} keys with a common prefix of 600 bytes"
    return {
        f"loading {name}": await store.member_ms(load, 1),
        f"a put among {name}": await store.member_ms(puts, 1) / (10 * REPETITIONS),
        f"a get among {name}": await store.member_ms(get, 10 * REPETITIONS),
        f"a range of 10 among {name}": await store.member_ms(partial(read_range, 10), 10 * REPETITIONS),
        f"a range of a tenth of {name}": await store.member_ms(partial(read_range, size // 10), 20),
    }


async def output_formats(store, size):
    await store.fill((f"keys/{number:08}", "v" * 100) for number in range(size))
    await store.client.put("keys/~", LAST_VALUE["-w=simple"])
    figures = {}
    for flag, marker in LAST_VALUE.items():
        figures[f"get {flag}, {{}} keys"] = store.command_ms(
            "get", "keys/", "--prefix", "--command-timeout=1m", flag
        )
        async with store.running("watch", "keys/", "--prefix", "--rev=1", flag) as watch:
            tail = b""
            while marker not in tail:
                if not (chunk := await watch.stdout.read(1 << 20)):
                    raise LoadFailed(f"watch {flag} has exited")
                tail = tail[-len(marker) :] + chunk
            figures[f"watch {flag}, {{}} events"] = own_cpu_s(watch.pid) * 1000
    return figures


async def preview(store, size):
    old, new = ([f"line {number} {mark * (number % 4 == 0)}" for number in range(size)] for mark in "ab")
    await store.client.put("text", "\n".join(old))
    (file := store.bench.folder / "text.json").write_text(json.dumps({"text": "\n".join(new)}))
    return {"the preview of a value with {} lines": store.command_ms("import", str(file), "--dry-run")}


async def fleet(store, size):
    instances = [
        Instance(
            "web", f"i{number}", f"127.0.0.1:{1 + number}", tags=(f"v{number % 2}",), host=f"h{number % 10}"
        )
        for number in range(size)
    ]
    await store.fill((instance.key, encode(instance)) for instance in instances)
    commands = {
        "services": ["services"],
        "status": ["status"],
        "services shift": ["services", "shift", "web", "--tag=v0", "--share=50%"],
        "services switch --tag": [
            "services",
            "switch",
            "web",
            "--tag=v1",
            f"--ready={size // 2}",
            "--stable=0",
        ],
        "services live": ["services", "live", "web"],
        "drain --host": ["drain", "--host=h1"],
    }
    # A switch needs a proxy that confirms its drains.
    async with store.running("route", "builtin", "--service=web", f"--listen=127.0.0.1:{free_ports(1)[0]}"):
        return {f"{name}, {{}} instances": store.command_ms(*words) for name, words in commands.items()}


async def busy_clients(store, size):
    await store.fill((f"big/{number:04}", "v" * 1000) for number in range(1000))
    clients = [Client(store.member.endpoint) for _ in range(size)]
    reads = [asyncio.create_task(one.get("big/", prefix=True)) for one in clients for _ in range(800 // size)]
    await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
    before_s = cpu_s(store.member.pid)
    await store.client.get("big/", prefix=True)
    waited_ms = (cpu_s(store.member.pid) - before_s) * 1000
    for read in reads:
        read.cancel()
    await asyncio.gather(*reads, *(one.close() for one in clients), return_exceptions=True)
    return {"the wait of a prefix read beside {} busy clients": waited_ms}


ROWS = {
    "empty queue": (partial(empty_queue, "queue"), 5_000, BOTH),
    "empty priority queue": (partial(empty_queue, "priority_queue"), 5_000, BOTH),
    "backlog": (partial(backlog, "queue"), 10_000, BOTH),
    "priority backlog": (partial(backlog, "priority_queue"), 10_000, BOTH),
    "claim history": (claim_after_history, 5_000, BOTH),
    "claim backlog": (claim_from_backlog, 10_000, BOTH),
    "open claims": (open_claims, 100, BOTH),
    "deleted keys": (deleted_keys, 5_000, BOTH),
    "long keys": (long_keys, 10_000, BOTH),
    "output formats": (output_formats, 10_000, BOTH),
    "preview": (preview, 2_000, (KVSTORE,)),
    "fleet": (fleet, 100, (KVSTORE,)),
    "busy clients": (busy_clients, 3, (KVSTORE,)),
}
"""Each row's function, its usual size, and the servers that do its job. The function returns milliseconds by name."""
TARGETS = {"watch .* 100,000 events": 1.3, "a range .* over 50,000 deleted keys": 0.2}
"""The highest acceptable ratio to etcd or etcdctl, by a pattern for the names of figures."""


async def measure(bench):
    values = defaultdict(lambda: defaultdict(list))
    for row, (function, usual, servers) in ROWS.items():
        for size in (
            bench.size((usual, 10 * usual), (max(2, usual // 50),)) if re.search(bench.rows, row) else ()
        ):
            for server in bench.alternate(servers=servers):
                async with bench.separate_cluster(server, members=1) as cluster, client_of(cluster) as client:
                    figures = await function(Store(bench, server, cluster.members[0], client), size)
                for name, cost_ms in figures.items():
                    values[name, size][server].append(cost_ms)
            bench.say(f"{row}, {size:,}")
    names = [name for name, _ in values]
    figures = []
    for name, size in sorted(values, key=lambda row: names.index(row[0])):
        label = name.format(f"{size:,}")
        target = next((ratio for pattern, ratio in TARGETS.items() if re.fullmatch(pattern, label)), None)
        figures.append(Figure(sections.GROWTH, label, "ms", dict(values[name, size]), target))
    return figures
