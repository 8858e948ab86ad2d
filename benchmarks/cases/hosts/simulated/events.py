"""The events that healthy instances must survive. Each takes a Scene, and returns when its failure is over."""

import asyncio
import os
import signal
import time
from argparse import Namespace
from dataclasses import dataclass
from functools import partial

from benchmarks.cases.hosts.simulated.census import Census
from benchmarks.cases.hosts.simulated.worker import source_address
from tools.launcher.hosts import run_shell

FREEZE_S = 8.0
DEGRADED_FRACTION = 0.75
"""The part of a row's time with packet loss or slow members. The remaining time shows the consequences."""
STOPPED_S, RUNNING_S = 0.4, 0.1
"""The seconds for which slow members are alternately suspended and running, as on an overloaded hypervisor."""
POLL_S = 0.05
"""The resolution in seconds of the times until recovery and removal."""


@dataclass
class Scene:
    """The fleet on which an event acts."""

    options: Namespace
    leader_pid: int
    member_pids: list[int]
    instances: Census
    dead: set[int]  # the numbers of the hosts whose keys should be deleted


async def _nothing(scene):
    pass


async def _send(signal_number, scene):
    os.kill(scene.leader_pid, signal_number)


async def _freeze(scene):
    await _suspend([scene.leader_pid], min(FREEZE_S, scene.options.seconds))


async def _slow(scene):
    ends_at = time.monotonic() + DEGRADED_FRACTION * scene.options.seconds
    while time.monotonic() < ends_at:
        await asyncio.sleep(RUNNING_S)
        await _suspend(scene.member_pids, STOPPED_S)


async def _suspend(pids, seconds):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    await asyncio.sleep(seconds)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


async def _loss(percent, scene):
    match = f"numgen random mod 100 lt {percent}"
    await _drop(match, match)
    await asyncio.sleep(DEGRADED_FRACTION * scene.options.seconds)
    await _restore()


async def _outage(seconds, scene):
    await _cut_off(scene.options.hosts)
    await asyncio.sleep(seconds)
    await _restore()


async def _die(fraction, scene):
    """Cuts off a fraction of the hosts, but at least one, until the store has deleted their instances. Returns the
    seconds that this took."""
    count = max(1, int(fraction * scene.options.hosts))
    scene.dead.update(range(count))
    await _cut_off(count)
    died_at = time.monotonic()
    while not scene.dead.isdisjoint(scene.instances.keys.values()):  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(POLL_S)
    removal_s = time.monotonic() - died_at
    await _restore()
    return removal_s


async def _cut_off(count):
    """Drops all packets of the first `count` simulated hosts."""
    addresses = f"{source_address(0)}-{source_address(count - 1)}"
    await _drop(f"ip daddr {addresses}", f"ip saddr {addresses}")


async def _drop(to_clients, from_clients):
    """Drops the packets between the member hosts and the clients that match these nftables expressions. The bridge
    drops them, because a sender would notice a drop by its own IP firewall. Peer traffic is unaffected."""
    chains = (
        f"chain {hook} {{ type filter hook {hook} priority 0; {match} drop; }};"
        for hook, match in (("input", to_clients), ("output", from_clients))
    )
    await _nft(f"table bridge faults {{ {' '.join(chains)} }}")


async def _restore():
    await _nft("delete table bridge faults")


async def _nft(command):
    # The priority keeps busy cores from prolonging an outage.
    await asyncio.to_thread(run_shell, f"nice -n -20 nft '{command}'")


EVENTS = {
    "idle": _nothing,
    "deploy": _nothing,  # Unlike `idle`, this row and the following ones measure ready to routed.
    "restart": partial(_send, signal.SIGTERM),
    "kill": partial(_send, signal.SIGKILL),
    "freeze": _freeze,
    "loss-1": partial(_loss, 1),
    "loss-5": partial(_loss, 5),
    "outage-0.8": partial(_outage, 0.8),
    "dead-host": partial(_die, 0),
    "outage-3": partial(_outage, 3),
    "outage-12": partial(_outage, 12),
    "slow": _slow,
    "dead-quarter": partial(_die, 0.25),
}
