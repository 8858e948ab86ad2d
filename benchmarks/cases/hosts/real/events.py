"""The events in the life of a fleet. Each returns when the fleet has dealt with it.

Hundreds of interpreters that start together on a few cores would only measure the scheduler, and would be killed as
hung. Processes therefore start a few at a time, and are suspended until all of them can contact the members together.
"""

import asyncio
import os
import signal

from benchmarks.cases.hosts.real.host import POLL_S
from benchmarks.cases.hosts.real.visitors import traffic, until_serving, visit
from kvstore.up import layout

STARTS_PER_CORE = 3
"""The number of hosts per core that start processes concurrently."""


async def join(fleet, options):
    """All plain hosts enroll concurrently with one token, and then serve the site."""
    environment = await fleet.with_token()

    async def prepare(host):
        host.start(environment)
        await host.until(lambda: host.has_logged("joining the cluster"), poll_s=0.01)
        host.suspend()

    async def enroll(host):
        host.resume()
        await host.until(lambda: layout.read_object(host.path, layout.STATE).get("id"))
        host.suspend()

    async def serve(host):
        host.resume()
        await host.until(host.is_ready)
        host.resume()  # This sets the priority of the new parts.
        await until_serving(host)

    await _staggered(prepare, fleet.plain)
    await _together(enroll, fleet.plain)
    await _staggered(serve, fleet.plain)
    await fleet.until_ok()


async def idle(fleet, options):
    await asyncio.sleep(options.idle)
    await fleet.until_ok()


async def instances(fleet, options):
    """Instances of new sites are announced. Each is served by every proxy before the next one starts."""
    for number in range(options.instances):
        fleet.announce(service := f"new{number}")
        for host in fleet.hosts:
            await until_serving(host, service)
    await asyncio.sleep(1.5)  # The proxies report their routing delays a second later.


async def restart(fleet, options):
    """The leader gets SIGTERM, and its supervisor starts it again."""
    host, _ = await fleet.leader()
    async with traffic(fleet):
        before = await host.part("member")
        os.kill(before["pid"], signal.SIGTERM)
        await _until_replaced(fleet, host, before)
        await _settle(fleet, options)


async def setting(fleet, options):
    """The ACME contact address changes, which restarts every proxy. Only the supervisors are suspended."""
    before = {host: await host.part("proxy") for host in fleet.hosts}

    async def follow(host):
        host.process.resume()
        await _until_replaced(fleet, host, before[host])

    async with traffic(fleet):
        for host in fleet.plain:
            host.process.signal(signal.SIGSTOP)
        await fleet.kvctl("host", "settings", "--acme-email=second@shop.example")
        await _staggered(follow, fleet.hosts)
        await _settle(fleet, options)


async def rotation(fleet, options):
    """The CA is replaced, so every host enrolls again. Nothing is staggered."""
    async with traffic(fleet):
        await fleet.kvctl("certs", "rotate-ca")
        await _settle(fleet, options)


async def boot(fleet, options):
    """All processes are killed. The plain hosts start without a store, and all connect once there is a leader."""
    _, before = await fleet.leader()
    for host in fleet.hosts:
        host.suspend()
    for host in fleet.hosts:
        host.power_off()

    async def prepare(host):
        host.start(fleet.environment)
        await until_serving(host)
        host.suspend()

    await _staggered(prepare, fleet.plain)
    for host in fleet.members:
        host.start(fleet.environment)
    await fleet.leader()
    for host in fleet.hosts:
        host.resume()
    await fleet.until_ok(before.revision)
    fleet.announce("booted")  # No proxy can serve this site from its saved routes.
    for host in fleet.hosts:
        await until_serving(host, "booted")


EVENTS = {event.__name__: event for event in (join, idle, instances, restart, setting, rotation, boot)}


async def _until_replaced(fleet, host, before):
    """Sends requests to a host until a new process of a part is ready. `before` is the report on the old process."""
    while (part := await host.part(before["name"]))["pid"] == before["pid"] or part["state"] != "ready":
        fleet.outcomes.append(await visit(host))
        await asyncio.sleep(POLL_S)


async def _settle(fleet, options):
    await asyncio.sleep(options.settle)
    await fleet.until_ok()


async def _together(action, hosts):
    async with asyncio.TaskGroup() as group:
        for host in hosts:
            group.create_task(action(host))


async def _staggered(action, hosts):
    places = asyncio.Semaphore(STARTS_PER_CORE * len(os.sched_getaffinity(0)))

    async def in_turn(host):
        async with places:
            await action(host)

    await _together(in_turn, hosts)
