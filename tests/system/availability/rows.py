"""The rows of the availability table. A row's docstring is its title, and a cell without a Limit must be 0."""

import asyncio
import os
import signal
import time
from collections.abc import Callable
from typing import NamedTuple

from tests.system.availability.balanced import BalancedServer
from tests.system.availability.clients import NoConnection
from tests.system.availability.daily_work import follow_guide
from tests.system.availability.fleet import MEMBER_PORTS, PROXIES, Fleet
from tests.system.availability.https import ContainerizedServer, GunicornServer, HttpsServer
from tests.system.availability.server import Server
from tests.system.availability.site import Column
from tests.system.availability.systemd import ReleasedHosts, SystemdHosts
from tests.system.availability.tutorial import LOCAL, TutorialFleet, TutorialServer
from tests.system.availability.visitors import GET_VISITORS, PAGE_S, PATIENCE_S, POST_VISITORS

BUILTIN, HAPROXY, DNS = Column.BUILTIN, Column.HAPROXY, Column.DNS
PROTOCOLS = (Column.HTTPS, Column.HTTP2)
ROUNDS = 3
"""How often an event with containers happens in its row."""
CUT_S = 30
"""The seconds for which hosts lose the store."""


class Limit(NamedTuple):
    """How many requests may fail in a cell, and why."""

    gets: int
    posts: int
    reason: str


class Row(NamedTuple):
    group: str
    title: str
    site: type
    event: Callable
    limits: dict[Column, Limit]
    known_faults: dict[Column, str]
    """The cells that must exceed their limits, each with the cause. Remove an entry when its fault is fixed."""


ROWS = {}


def row(group, site):
    """Returns a decorator for the rows of a group, which takes their limits and known faults."""

    def with_expectations(limits=None, known_faults=None):
        def register(event):
            name, title = event.__name__.replace("_", "-"), event.__doc__.removesuffix(".")
            ROWS[name] = Row(group, title, site, event, limits or {}, known_faults or {})

        return register

    return with_expectations


containers, store = row("Containers", Server), row("Store", Fleet)
deployment = row("`kvctl deploy`", TutorialServer)
fleet_deployment = row("`kvctl deploy` on three hosts", TutorialFleet)
network, hosts = row("Network", Fleet), row("Hosts", Fleet)


def https(site, limit=None):
    """Returns the decorator for a row whose visitors use HTTPS and HTTP/2. Both columns have the same limit."""
    return row("HTTPS and HTTP/2", site)(limit and dict.fromkeys(PROTOCOLS, limit))


def exits(count):
    """Returns the limits for this many exits of an application."""
    reason = "A POST in progress at a process that exits cannot be repeated."
    return {BUILTIN: Limit(0, count * POST_VISITORS, reason)}


def outage(seconds, reason, columns=(BUILTIN, HAPROXY, DNS)):
    """Returns the limits for a site that has no instance for this long."""
    pages = round(seconds / PAGE_S)
    return dict.fromkeys(columns, Limit(pages * GET_VISITORS, pages * POST_VISITORS, reason))


def per_visitor(count, reason):
    return Limit(count * GET_VISITORS, count * POST_VISITORS, reason)


# Containers


async def restart(server, *names):
    await server.start(*names)
    for _ in range(ROUNDS):
        await server.engine.restart(*names)
        await server.until_served(len(names))
        await server.settle()


@containers(exits(ROUNDS))
async def restart_one(server):
    """`docker restart` of the only replica."""
    await restart(server, "web1")


@containers(exits(2 * ROUNDS))  # A visitor may reach the exiting process twice.
async def restart_one_slow_exit(server):
    """The same, if the port closes 0.1 s after the connections."""
    (server.switches / "slow-exit").touch()
    await restart(server, "web1")


@containers(exits(3 * ROUNDS))
async def restart_three(server):
    """`docker restart` of three replicas in turn."""
    await restart(server, "web1", "web2", "web3")


async def compose_restart(server, replicas):
    await server.start(replicas=replicas)
    for _ in range(ROUNDS):
        await server.engine.compose("restart")
        await server.until_served(replicas)


@containers(exits(2 * ROUNDS))
async def compose_restart_two(server):
    """`compose restart` with two replicas."""
    await compose_restart(server, 2)


@containers(exits(3 * ROUNDS))
async def compose_restart_three(server):
    """`compose restart` with three replicas."""
    await compose_restart(server, 3)


async def compose_up(server, replicas):
    await server.start(replicas=replicas)
    for number in range(1, ROUNDS + 1):
        await server.compose_up(f"v{number}")
        await server.until_served(replicas, f"v{number}")


@containers(exits(2 * ROUNDS))
async def compose_up_two(server):
    """`compose up` of a new version with two replicas."""
    await compose_up(server, 2)


@containers(exits(3 * ROUNDS))
async def compose_up_three(server):
    """`compose up` of a new version with three replicas."""
    await compose_up(server, 3)


@containers(exits(ROUNDS))
async def crash_one(server):
    """One of two replicas crashes."""
    await server.start(replicas=2)
    for _ in range(ROUNDS):
        await server.engine.crash("shop-web-1")
        await asyncio.sleep(1)
        await server.until_served(2)


@containers()
async def switch(server):
    """`kvctl services switch` to a new version."""
    await server.start("v0")
    for number in range(ROUNDS):
        old, new = f"v{number}", f"v{number + 1}"
        await server.run(new)
        assert await server.switch(old, new) == 0
        await server.engine.docker("stop", old)
        await server.until_served(1, new)


@containers()
async def switch_to_broken(server):
    """A switch to a version that fails its check."""
    await server.start("v0")
    (server.switches / "v1.broken").touch()
    await server.run("v1")
    assert await server.switch("v0", "v1", "--timeout=5s") == 1
    await server.engine.docker("stop", "v1")


@containers(exits(1))
async def rollback_after_crash(server):
    """A rollback after the new version has crashed."""
    await server.start("v0")
    await server.run("v1")
    assert await server.switch("v0", "v1") == 0
    await server.engine.crash("v1")
    assert await server.switch("v1", "v0", "--timeout=10s") == 0


@containers()
async def restart_announcer(server):
    """The announcer is stopped, and later killed."""
    await server.start("web1", "web2")
    for number in (signal.SIGTERM, signal.SIGKILL):
        await server.signal_announcer(number)
        await server.until_served(2)


@containers(exits(1))
async def health_page_hangs(server):
    """The health page of three replicas hangs, and one is stopped."""
    await server.start(
        "web1", "web2", "web3", labels={"kvstore.check-interval": "2s", "kvstore.check-timeout": "1s"}
    )
    (server.switches / "health-hangs").touch()
    await asyncio.sleep(15)
    await server.engine.docker("stop", await server.busiest_instance())


# HTTPS and HTTP/2

CLOSED_S = 4
"""The seconds for which a restart in Docker may close the ports: twice the "about two seconds" of the manual."""
CLOSED_PORTS = (
    f"The ports close with the container, for up to {CLOSED_S} s per restart. No accepted request fails."
)


@https(ContainerizedServer, per_visitor(ROUNDS * round(CLOSED_S / PAGE_S), CLOSED_PORTS))
async def restart_up_in_docker(server):
    """`docker restart` of `kvctl up`."""
    await server.start("web1")
    for _ in range(ROUNDS):
        await server.engine.restart("kvstore")
        await server.until_up_is_ready()
        await server.settle()
    problems = {visit.problem for visitors in server.columns.values() for visit in visitors.visits}
    assert problems <= {"", NoConnection.__name__}, f"requests have failed after they were sent: {problems}"


@https(BalancedServer)
async def restart_up_behind_haproxy(server):
    """Two containers of `kvctl up` with `--stop-delay` behind HAProxy are restarted in turn, and then replaced."""
    await server.start("web1")
    for change in (server.restart, server.replace):
        for number in server.NUMBERS:
            await change(number)
            await server.settle()


@https(SystemdHosts)
async def restart_up_under_systemd(site):
    """`systemctl restart` of `kvctl up`."""
    await site.start(1)
    for _ in range(ROUNDS):
        await site.hosts[0].restart_up()
        await site.settle()


@https(ReleasedHosts)
async def rolling_upgrade(site):
    """A rolling upgrade of three hosts from the previous release, under systemd."""
    await site.start(3)
    for host in site.hosts:
        await host.upgrade()
        await site.until_served(3)


async def pause(server, name, seconds):
    await server.engine.docker("pause", name)
    await asyncio.sleep(seconds)
    await server.engine.docker("unpause", name)


@https(HttpsServer)
async def pause_only_replica(server):
    """`docker pause` of the only replica for 5 s."""
    await server.start("web1")
    await pause(server, "web1", 5)


@https(
    HttpsServer, per_visitor(1, "A request in progress at a paused replica waits until the replica resumes.")
)
async def pause_one_of_three(server):
    """`docker pause` of one of three replicas for 15 s."""
    await server.start("web1", "web2", "web3")
    await pause(server, await server.busiest_instance(), PATIENCE_S + 5)
    await server.until_served(3)


ACCEPT_QUEUE = "A POST in the accept queue of a server that stops is reset, and cannot be repeated."


@https(GunicornServer, Limit(0, ROUNDS * POST_VISITORS, ACCEPT_QUEUE))
async def restart_saturated_gunicorn(server):
    """`docker restart` of gunicorn while all its sync workers are busy."""
    await restart(server, "web1")


# kvctl deploy


async def deploy_and_roll_back(site):
    await site.start()
    assert await site.recipe.deploy("v2") == 0
    await site.recipe.assert_only("v2")
    assert await site.recipe.deploy("", "--rollback") == 0
    await site.recipe.assert_only("v1")


async def deploy_broken(site, switch):
    await site.start()
    (site.switches / switch).touch()
    assert await site.recipe.deploy("v2", "--timeout=20s") == 1
    await site.recipe.assert_only("v1")
    assert site.recipe.versions_served() == {"v1"}


async def kill_deployment(site, address, *, is_lock_killed_first):
    """Kills the command while it waits for the replicas of one host, and runs it again."""
    await site.start()
    recipe, starting = site.recipe, site.switches / f"v2-{address}.broken"
    starting.touch()
    for is_command_killed in (False, True) if is_lock_killed_first else (True,):
        command = await recipe.start_deployment("v2")
        await command.wait_line("waiting: .* is not ready", 90)
        if is_command_killed:
            os.killpg(command.pid, signal.SIGKILL)
        else:
            await recipe.kill_lock()
            assert await command.wait_exit() == 1
            await recipe.assert_only("v1")
    assert recipe.versions_served() == {"v1"}
    starting.unlink()
    assert await recipe.deploy("v2") == 0
    await recipe.assert_only("v2")


@deployment()
async def deploy_and_rollback(server):
    """A deployment of two replicas, and its rollback."""
    await deploy_and_roll_back(server)


@deployment()
async def deploy_broken_version(server):
    """A deployment of a version that fails its check."""
    await deploy_broken(server, f"v2-{LOCAL}.broken")


@deployment()
async def deploy_killed(server):
    """The process that holds the lock is killed, then the command is, and the command runs again."""
    await kill_deployment(server, LOCAL, is_lock_killed_first=True)


@deployment(
    {BUILTIN: Limit(GET_VISITORS, 2 * POST_VISITORS, "A request that has met two crashes is not repeated.")}
)
async def rollback_of_a_crash(server):
    """A rollback while both new replicas keep crashing."""
    await server.start()
    assert await server.recipe.deploy("v2") == 0
    (server.switches / f"v2-{LOCAL}.crashes").touch()
    await asyncio.sleep(1)
    assert await server.recipe.deploy("", "--rollback") == 0
    await server.recipe.assert_only("v1")


@fleet_deployment()
async def fleet_deploys(fleet):
    """A deployment of six replicas and three workers, and its rollback."""
    await deploy_and_roll_back(fleet)


@fleet_deployment()
async def fleet_with_broken_host(fleet):
    """A deployment of a version that fails its check on one host."""
    await deploy_broken(fleet, "v2-10.0.0.3.broken")


@fleet_deployment()
async def fleet_with_crashing_workers(fleet):
    """A deployment of a version whose workers crash."""
    await deploy_broken(fleet, "v2-worker.crashes")


@fleet_deployment()
async def fleet_canary(fleet):
    """A canary is rolled back, and a second one is promoted."""
    await fleet.start()
    for end, version in (("--rollback", "v1"), ("--promote", "v2")):
        assert await fleet.recipe.deploy("v2", "--canary=10%") == 0
        await fleet.until_served(1, "v2")
        assert await fleet.recipe.deploy("", end) == 0
        await fleet.recipe.assert_only(version)


@fleet_deployment()
async def fleet_rollback_without_a_host(fleet):
    """A rollback while a drained host is off, which then returns with the rejected version."""
    await fleet.start()
    recipe = fleet.recipe
    assert await recipe.deploy("v2") == 0
    host = fleet.entrances.pop()
    await recipe.kvctl("drain", "--host", host.name)
    await fleet.settle()
    await host.shut_down()
    assert await recipe.deploy("", "--rollback") == 0
    await recipe.assert_only("v1", but=host.address)
    since = time.monotonic()
    await host.boot()
    await recipe.kvctl("drain", "--host", host.name, "--undo")
    fleet.entrances.append(host)
    assert await recipe.deploy("v1") == 0
    await recipe.assert_only("v1")
    assert all(name.startswith("v1") for name in fleet.columns[BUILTIN].served_since(since))


@fleet_deployment()
async def fleet_deploy_killed(fleet):
    """The command is killed, and runs again."""
    await kill_deployment(fleet, "10.0.0.3", is_lock_killed_first=False)


@fleet_deployment()
async def fleet_host_reboots(fleet):
    """A host reboots after `kvctl drain --host`."""
    await fleet.start()
    host = fleet.entrances.pop()
    await fleet.recipe.kvctl("drain", "--host", host.name)
    await fleet.settle()  # The requests in progress finish.
    await host.reboot()
    await fleet.recipe.kvctl("drain", "--host", host.name, "--undo")
    await fleet.recipe.assert_only("v1")
    fleet.entrances.append(host)


@fleet_deployment()
async def daily_work(fleet):
    """The guide to daily work: a deployment, a rollback, a reboot and a maintenance page."""
    await fleet.start()
    await follow_guide(fleet)


# The store


async def kill_members(fleet, count, down_s):
    """Kills the leader, and further members up to `count`."""
    await fleet.start(3)
    leader = await fleet.leader()
    ports = sorted(MEMBER_PORTS, key=lambda port: port != leader)[:count]
    await fleet.kill_members(*ports)
    await asyncio.sleep(down_s)
    await fleet.start_members(*ports)
    await asyncio.sleep(5)  # Instances that are not renewed would expire now.


@store()
async def leader_killed(fleet):
    """The leader is killed."""
    await kill_members(fleet, 1, 5)


@store()
async def no_quorum(fleet):
    """Two of three members are down for 30 s."""
    await kill_members(fleet, 2, CUT_S)


@store()
async def all_members_down(fleet):
    """All members are down for 30 s."""
    await kill_members(fleet, 3, CUT_S)


@store()
async def deployment_with_stalled_disk(fleet):
    """A deployment while the disk of the routers' member stalls."""
    await fleet.start(1)
    async with fleet.stalled_leader():  # Routers prefer the leader when they start.
        await fleet.boot(2)
        await fleet.until_announced(2)
        await asyncio.sleep(15)
        await fleet.shut_down(1)
        await asyncio.sleep(15)


CLOSED_STREAMS = "The store deregisters an instance `--grace` after its stream has closed."


@store(outage(10, CLOSED_STREAMS, (HAPROXY, DNS)))
async def grpc_proxy_restart(fleet):
    """The gRPC proxy of the only host restarts."""
    await fleet.start(1, behind_relay=True)
    await fleet.restart_relay(1)
    await asyncio.sleep(5)


@store()
async def grpc_proxy_restart_long_grace(fleet):
    """The same with `--ttl 30s --grace 15s`."""
    await fleet.start(1, ["--ttl=30s", "--grace=15s"], behind_relay=True)
    await fleet.restart_relay(1)
    await asyncio.sleep(20)


# The network

NOT_HELD = outage(
    CUT_S + 10,
    "The expiry hold needs three or more hosts that have their own addresses and fall silent together.",
)


async def cut(fleet, *groups, pause_s=0):
    """Cuts groups of hosts off from the store, one after another."""
    for group in groups:
        fleet.cut(group)
        await asyncio.sleep(pause_s)
    await asyncio.sleep(CUT_S - pause_s * len(groups))
    fleet.reconnect()


async def cut_with_hold(fleet, group, cut_s=CUT_S):
    """Cuts three hosts off, and checks that the store has held their instances."""
    await fleet.start(3)
    before = await fleet.create_revisions()
    fleet.cut(group)
    await asyncio.sleep(cut_s)
    status = await fleet.run_kvctl("status")
    fleet.reconnect()
    await asyncio.sleep(5)
    assert "overdue" in status, "the instances should have outlived their TTL"
    assert await fleet.create_revisions() == before, "an instance was deleted"
    assert not any((await fleet.metric("kvstore_held_instances")).values())


@network()
async def cut_one_of_three(fleet):
    """One of three hosts loses the store."""
    await fleet.start(3)
    await cut(fleet, [1])
    await fleet.until_served(3)


@network()
async def cut_three(fleet):
    """All three hosts lose the store together."""
    await cut_with_hold(fleet, [1, 2, 3])


@network()
async def cut_three_briefly(fleet):
    """The same for 5 s."""
    await cut_with_hold(fleet, [1, 2, 3], 5)


@network()
async def cut_three_and_routers(fleet):
    """All three hosts and the routers lose the store together."""
    await cut_with_hold(fleet, [1, 2, 3, PROXIES])


@network(NOT_HELD)
async def cut_only_host(fleet):
    """The only host loses the store."""
    await fleet.start(1)
    await cut(fleet, [1])


@network()
async def cut_only_host_long_ttl(fleet):
    """The same with `--ttl 60s`."""
    await fleet.start(1, ["--ttl=60s"])
    await cut(fleet, [1])


@network(NOT_HELD)
async def cut_two(fleet):
    """Both hosts lose the store together."""
    await fleet.start(2)
    await cut(fleet, [1, 2])


@network(NOT_HELD)
async def cut_three_in_turn(fleet):
    """All three hosts lose the store, 4 s apart."""
    await fleet.start(3)
    await cut(fleet, [1], [2], [3], pause_s=4)


@network(NOT_HELD)
async def cut_three_behind_nat(fleet):
    """All three hosts lose the store behind NAT."""
    await fleet.start(3, behind_nat=True)
    await cut(fleet, [1, 2, 3])


# Hosts

UNANSWERED = "Requests go to a dead host until it is deregistered, and get no response."
POWER_LOSS = {
    BUILTIN: Limit(0, 2 * POST_VISITORS, "A POST that was sent to a dead host cannot be repeated."),
    HAPROXY: per_visitor(2, UNANSWERED),
    DNS: per_visitor(2, UNANSWERED),
}


@hosts(POWER_LOSS)
async def one_host_dies(fleet):
    """One of six hosts loses power."""
    await fleet.start(6)
    await fleet.power_off(1)


@hosts(POWER_LOSS)
async def five_hosts_die(fleet):
    """Five of six hosts lose power."""
    await fleet.start(6)
    await fleet.power_off(1, 2, 3, 4, 5)
    await asyncio.sleep(40)


@hosts(POWER_LOSS)
async def four_hosts_reboot(fleet):
    """Four of six hosts reboot in 10 s, and answer 500 for 20 s."""
    await fleet.start(6)
    await fleet.power_off(1, 2, 3, 4)
    await asyncio.sleep(10)
    starting = [fleet.switches / f"host{host}.broken" for host in (1, 2, 3, 4)]
    for file in starting:
        file.touch()
    await fleet.boot(1, 2, 3, 4)
    fleet.reconnect()
    await asyncio.sleep(20)
    for file in starting:
        file.unlink()
    await fleet.until_served(6)
