"""The events that healthy instances must survive. Each takes the leader's process ID and the options."""

import asyncio
import os
import signal
from functools import partial

from tools.launcher.hosts import run_shell

FREEZE_S = 8.0
LOSSY_FRACTION = 0.75
"""The part of a row's time with packet loss. The remaining time shows the consequences."""


async def _nothing(leader_pid, options):
    pass


async def _send(signal_number, leader_pid, options):
    os.kill(leader_pid, signal_number)


async def _freeze(leader_pid, options):
    os.kill(leader_pid, signal.SIGSTOP)
    await asyncio.sleep(min(FREEZE_S, options.seconds))
    os.kill(leader_pid, signal.SIGCONT)


async def _loss(probability, leader_pid, options):
    await _drop(f"-m statistic --mode random --probability {probability}", LOSSY_FRACTION * options.seconds)


async def _outage(leader_pid, options):
    await _drop("", options.outage)


async def _drop(match, seconds):
    """Drops matching packets between the member hosts and all clients. Peer and HTTP traffic is unaffected."""
    await _set_rules(f"-A INPUT -i br0 {match} -j DROP", f"-A OUTPUT -o br0 {match} -j DROP")
    await asyncio.sleep(seconds)
    await _set_rules()


async def _set_rules(*rules):
    # The priority keeps busy cores from prolonging an outage.
    script = ["nice -n -20 iptables-restore <<END", "*filter", *rules, "COMMIT", "END"]
    await asyncio.to_thread(run_shell, "\n".join(script))


EVENTS = {
    "idle": _nothing,
    "deploy": _nothing,  # Unlike `idle`, this row and the following ones measure ready to routed.
    "restart": partial(_send, signal.SIGTERM),
    "kill": partial(_send, signal.SIGKILL),
    "freeze": _freeze,
    "loss-1": partial(_loss, 0.01),
    "loss-5": partial(_loss, 0.05),
    "outage": _outage,
}
