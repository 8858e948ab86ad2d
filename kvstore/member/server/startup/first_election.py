"""Speeds up the first election after a takeover from etcd, when all members start at about the same time."""

from __future__ import annotations

import asyncio

from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from raft.membership import has_quorum, voters_of

LOOK_EVERY_S = 0.01
TURN_S = 0.05


async def wait_for_leader(driver: Driver, transport: PeerTransport) -> None:
    """Returns when the cluster has a leader. Starts an election as soon as a quorum is connected, without waiting for
    the election timeout.

    Members campaign at staggered times to avoid split votes. The delay doubles after each attempt, because an election
    can take long on a busy host."""
    loop, attempts, next_s = asyncio.get_running_loop(), 0, 0.0
    while not driver.leader_id:
        conf, own = driver.node.conf, driver.member_id
        connected = [each for each in voters_of(conf) if each == own or transport.connected(each)]
        if own not in connected or not has_quorum(conf, set(connected)):
            next_s = 0.0
        elif not next_s:
            next_s = loop.time() + TURN_S * connected.index(own)
        if next_s and loop.time() >= next_s:
            attempts += 1
            next_s = loop.time() + TURN_S * (4 + connected.index(own)) * 2**attempts
            driver.node.campaign()
            driver.wake()
        await asyncio.sleep(LOOK_EVERY_S)
