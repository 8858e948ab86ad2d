"""One process of the load generator, which runs the processes of many simulated hosts (clients.py).

Its argument is a Plan in JSON. It prints a Report every REPORT_S. The proxies and the agents' periodic requests start
after SIGUSR1, because a fleet grows far more slowly than the benchmark starts it.
"""

import asyncio
import gc
import json
import signal
import sys
import time
from dataclasses import astuple, dataclass
from functools import partial
from ipaddress import IPv4Network
from statistics import median
from typing import NamedTuple

import uvloop

from benchmarks.cases.hosts.simulated.clients import (
    Agent,
    Announcer,
    LeaseHolder,
    Proxy,
    Record,
    follow_cluster,
)
from benchmarks.cases.hosts.simulated.link import Link
from kvstore.catalog.instance import Instance, encode
from kvstore.client.tls import from_directory
from kvstore.hosts.records import STATUSES, HostStatus
from kvstore.up.agent import presence
from kvstore.version import VERSION
from tools.launcher.hosts import CLIENT_ADDRESS

NAME = "simulated-"
"""The prefix of the names of all simulated hosts and of their services."""
TTL_MS, GRACE_MS = 2000, 500
"""The defaults of `kvctl announce`. A cluster with many instances raises the TTL."""
HOSTS_PER_SERVICE = 5
CONCURRENT_STARTS = 4
"""The number of hosts that start concurrently, so that the fleet grows only as fast as the cores allow."""
START_POLL_S = 0.01
REPORT_S = 0.2
NETWORK = IPv4Network("10.78.0.0/16")
"""The source addresses of the simulated hosts. The members tell hosts apart by these addresses."""


class Plan(NamedTuple):
    """What a worker simulates."""

    endpoints: list[tuple[str, int]]  # the leader's first
    certs: str
    numbers: list[int]  # of the hosts
    proxy_numbers: list[int]
    instance_count: int  # per host
    has_status_lease: bool  # whether the status key has an ordinary lease
    etcd_ttl_ms: int  # if it is above 0, the store is etcd, and each instance has a lease with this TTL


@dataclass
class Report:
    """The state of a worker."""

    at_s: float = 0.0  # on the monotonic clock
    lag_s: float = 0.0  # how late the event loop has run the timer of this report
    started: int = 0  # hosts that have registered all their instances
    watching: int = 0  # proxies whose watch is connected
    events: int = 0  # frames with watch events that the proxies have received so far
    event_at_s: float = 0.0  # the median time of the proxies' latest events
    renewals: int = 0  # responses that the announcers and agents have received so far
    answered_at_s: float = 0.0  # every announcer has received a response since this time


def source_address(number):
    """Returns the IP address from which a simulated host connects."""
    return str(NETWORK[number + 1])


def instances_of(number, count):
    """Returns the instances of a host."""
    name, address = f"{NAME}{number}", f"{CLIENT_ADDRESS}:{10_000 + number}"
    return [Instance(f"{NAME}{number // HOSTS_PER_SERVICE}-{each}", name, address) for each in range(count)]


async def main(plan):
    loop, report, may_watch = asyncio.get_running_loop(), Report(), asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR1, may_watch.set)
    context, endpoints = from_directory(plan.certs).context(), list(map(tuple, plan.endpoints))
    announcers, agents, proxies, numbers = [], {}, [], iter(plan.numbers)

    async def start_hosts():
        for number in numbers:
            records = [Record(one.key, encode(one)) for one in instances_of(number, plan.instance_count)]
            ttl_ms, is_etcd = plan.etcd_ttl_ms or TTL_MS, plan.etcd_ttl_ms > 0
            place = context, source_address(number), endpoints
            kind = LeaseHolder if is_etcd else partial(Announcer, grace_ms=GRACE_MS)
            announcer = kind(*place, records=records, ttl_ms=ttl_ms, prefers_first=True)
            announcers.append(announcer)
            if not is_etcd:
                status = Record(f"{STATUSES}{NAME}{number}".encode(), HostStatus(version=VERSION).encode())
                ttl_ms = 1000 * presence.TTL_S
                kind = LeaseHolder if plan.has_status_lease else partial(Agent, grace_ms=ttl_ms)
                agents[number] = kind(*place, records=[status], ttl_ms=ttl_ms, prefers_first=False)
            while not announcer.answered_at_s:  # noqa: ASYNC110 - an event would slow every response
                await asyncio.sleep(START_POLL_S)
            report.started += 1

    async def start_watches():
        await may_watch.wait()
        for number in plan.proxy_numbers:
            proxies.append(Proxy(context, source_address(number), endpoints, prefers_first=True))
            await asyncio.sleep(START_POLL_S)
        for number, agent in agents.items():
            new_link = partial(Link, context, source_address(number))
            follow_cluster(agent, f"{NAME}{number}", endpoints, new_link, presence.TTL_S)

    async with asyncio.TaskGroup() as group:
        for start in (*[start_hosts] * CONCURRENT_STARTS, start_watches):
            group.create_task(start())
        while True:
            due_at = time.monotonic() + REPORT_S
            await asyncio.sleep(REPORT_S)
            report.at_s = time.monotonic()
            report.lag_s = max(0, report.at_s - due_at)
            report.watching = sum([proxy.is_watching for proxy in proxies])
            report.events = sum([proxy.response_count for proxy in proxies])
            report.event_at_s = median([proxy.answered_at_s for proxy in proxies] or [0.0])
            report.renewals = sum([each.response_count for each in (*announcers, *agents.values())])
            report.answered_at_s = min([each.answered_at_s for each in announcers], default=0.0)
            print(json.dumps(astuple(report)), flush=True)


if __name__ == "__main__":
    gc.set_threshold(10_000, 10, 10**9)  # A full collection of thousands of hosts would stall all of them.
    uvloop.run(main(Plan(*json.loads(sys.argv[1]))))
