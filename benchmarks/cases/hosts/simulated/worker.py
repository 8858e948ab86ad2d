"""One process of the load generator, which simulates hosts with the product's client, presence and registration.

Its argument is a JSON list of the arguments of main(). It prints a Report every REPORT_S. The hosts start their watches
after SIGUSR1, because a few processes could not decode every host's copy of every first registration.
"""

import asyncio
import contextlib
import gc
import json
import logging
import random
import signal
import sys
import time
from contextvars import ContextVar
from dataclasses import astuple, dataclass
from ipaddress import IPv4Network

import uvloop

from kvstore.client import Client, ClientError
from kvstore.client.transport import dial
from kvstore.hosts.records import HostStatus
from kvstore.services.readiness import streamed
from kvstore.services.readiness.registration import Registration
from kvstore.services.readiness.streamed import renewal_pause_s
from kvstore.shared.instance import ROOT, Instance
from kvstore.up.agent.presence import Presence
from kvstore.version import VERSION
from tools.launcher.hosts import CLIENT_ADDRESS

NAME = "simulated-"
"""The prefix of the names of all simulated hosts and of their services."""
TTL_MS = 2000
"""The default of `kvctl announce --ttl`. A cluster with many instances raises it."""
HOSTS_PER_SERVICE = 5
CONCURRENT_STARTS = 4
"""The number of hosts that start concurrently, so that the fleet grows only as fast as the cores allow."""
REPORT_S = 0.1
RENEWAL_PHASE = ContextVar("RENEWAL_PHASE")
"""The phase of a host's renewals. With the product's one phase per process, hundreds of hosts would renew together,
which costs the members less than a real fleet does."""
NETWORK = IPv4Network("10.78.0.0/16")
"""The source addresses of the simulated hosts. The members tell hosts apart by these addresses."""
SOURCE_ADDRESS = ContextVar("SOURCE_ADDRESS")


@dataclass
class Report:
    """The state of a worker."""

    at_s: float = 0.0  # on the monotonic clock
    lag_s: float = 0.0  # how late the event loop has run the timer of this report
    started: int = 0  # hosts that have registered all their instances
    watching: int = 0  # hosts whose watch is connected
    events: int = 0  # watch events that the hosts have received so far
    answered_at_s: float = 0.0  # every announcer has received a response since this time


def source_address(number):
    """Returns the IP address from which a simulated host connects."""
    return str(NETWORK[number + 1])


def instrument():
    """Gives each host its own source address and renewal phase. Returns a dictionary that always has the time of the
    latest response to each announcer."""
    keep_alive, receive, answered_at_s = dial.keep_alive, streamed.StreamRegistration._receive, {}

    def bind_and_keep_alive(sock):
        sock.bind((SOURCE_ADDRESS.get(), 0))
        keep_alive(sock)

    def record_and_receive(registration, response):
        answered_at_s[registration] = time.monotonic()
        receive(registration, response)

    dial.keep_alive, streamed.StreamRegistration._receive = bind_and_keep_alive, record_and_receive
    streamed.renewal_pause_s = lambda interval_s, now: renewal_pause_s(interval_s, now, RENEWAL_PHASE.get())
    return answered_at_s


async def stay_present(client, name):
    presence, status = Presence(), HostStatus(version=VERSION)
    while True:
        with contextlib.suppress(ClientError):
            await presence.report(client, name, status)
        await asyncio.sleep(1)  # as in an idle agent; most calls send no request


async def main(endpoints, certs, numbers, instance_count):
    report, watches, answered_at_s = Report(), [], instrument()
    starts, may_watch = asyncio.Semaphore(CONCURRENT_STARTS), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, may_watch.set)

    async def register(client, instance):
        is_stored = asyncio.Event()
        registration = Registration(client, TTL_MS, on_lease=lambda _, stored: stored and is_stored.set())
        registration.want(instance)
        group.create_task(registration.run())
        await is_stored.wait()

    async def run_host(number):
        RENEWAL_PHASE.set(random.Random(number).random())
        SOURCE_ADDRESS.set(source_address(number))
        name, address = f"{NAME}{number}", f"{CLIENT_ADDRESS}:{10_000 + number}"
        services = [f"{NAME}{number // HOSTS_PER_SERVICE}-{each}" for each in range(instance_count)]
        async with starts:
            client = Client(endpoints, certs_dir=certs, wait_for_endpoints=False)
            await asyncio.gather(*(register(client, Instance(each, name, address)) for each in services))
            group.create_task(stay_present(client, name))
        report.started += 1
        await may_watch.wait()
        async with starts:
            watches.append(watch := client.watch(ROOT, prefix=True))
            await watch.created()
        async for batch in watch:
            report.events += len(batch.events)

    async with asyncio.TaskGroup() as group:
        for number in numbers:
            group.create_task(run_host(number))
        while True:
            due_at = time.monotonic() + REPORT_S
            await asyncio.sleep(REPORT_S)
            report.at_s = time.monotonic()
            report.lag_s = max(0, report.at_s - due_at)
            report.watching = sum(watch.is_connected for watch in watches)
            report.answered_at_s = min(answered_at_s.values(), default=0.0)
            print(json.dumps(astuple(report)), flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # Every instance would log every reconnection.
    gc.set_threshold(10_000, 10, 10**9)  # A full collection of hundreds of hosts would stall all of them.
    uvloop.run(main(*json.loads(sys.argv[1])))
