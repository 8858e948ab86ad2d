"""Speeds up the first election after a takeover from etcd, when all members start at about the same time."""

import asyncio

from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from raft.membership import has_quorum, voters_of

POLL_INTERVAL_S = 0.01
CAMPAIGN_STAGGER_S = 0.05
"""The time between the first campaigns of two consecutive voters."""


async def wait_for_leader(driver: Driver, transport: PeerTransport) -> None:
    """Returns when the cluster has a leader. Starts an election as soon as a quorum is connected, without waiting for
    the election timeout.

    Members campaign at staggered times to avoid split votes. The delay doubles after each attempt, because an election
    can take long on a busy host."""
    loop, attempts, campaign_at = asyncio.get_running_loop(), 0, 0.0  # 0.0: no campaign is scheduled
    while not driver.leader_id:
        conf, own_id = driver.node.conf, driver.member_id
        connected = [voter for voter in voters_of(conf) if voter == own_id or transport.connected(voter)]
        if own_id not in connected or not has_quorum(conf, set(connected)):
            campaign_at = 0.0
        elif not campaign_at:
            campaign_at = loop.time() + CAMPAIGN_STAGGER_S * connected.index(own_id)
        if campaign_at and loop.time() >= campaign_at:
            attempts += 1
            campaign_at = loop.time() + CAMPAIGN_STAGGER_S * (4 + connected.index(own_id)) * 2**attempts
            driver.node.campaign()
            driver.wake()
        await asyncio.sleep(POLL_INTERVAL_S)
