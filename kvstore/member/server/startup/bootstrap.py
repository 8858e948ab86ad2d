"""Finds out which cluster a member without a log belongs to, and which id it has there.

Such a member either founds a new cluster with others or joins a running one. Nothing is written here: the functions
compare the flags, the log and the responses of other members, and raise MemberFailed if these contradict each other.
"""

import asyncio
import random
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from kvstore import log
from kvstore.member.peers.connection import probe
from kvstore.member.replication.recovery import Start
from kvstore.member.server.fatal import MemberFailed, bootstrapped_text
from kvstore.member.server.startup.dns_bootstrap import resolve_members
from kvstore.member.settings import initial_cluster
from kvstore.member.settings.config import Config, ConfigError
from kvstore.member.settings.data_dir import DataDir
from kvstore.member.settings.initial_cluster import same_addresses
from kvstore.member.state.machine import StateMachine
from kvstore.member.wal.log import WalMetadata
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import ConfigContext, MemberRecord, PeerHello, PeerWelcome
from kvstore.shared.backoff import Backoff
from raft import ConfState, EntryKind
from raft.membership import EMPTY_CONF, decode, initial
lazy from kvstore.member.server.startup.discovery_bootstrap import discover_members

if TYPE_CHECKING:
    from kvstore.transport.tls.dialing import Dialing

JOIN_TIMEOUT_S = 10.0  # how long a new member waits for any member of the cluster to respond
LAG_TIMEOUT_S = 5.0  # how long a new member waits until a response shows that it has been added


async def find_members(config: Config) -> Config:
    """Returns the configuration with the initial cluster, from a discovery service or DNS if the flags request that.
    Raises ConfigError."""
    if config.discovery is not None and not config.initial_cluster_text:
        return await discover_members(config, config.discovery)
    return resolve_members(config)


async def found_cluster(config: Config, security: Dialing | None) -> tuple[WalMetadata, ConfState]:
    """Founds a new cluster, and returns the identity and first Raft configuration of this member, which has no log.

    The other members are asked first. If one of them has already seen this member ID, this member has lost its log and
    the record of its votes. Voting again could elect two leaders, so the start fails. If the others already run a
    cluster, this member joins it, because operators easily forget --initial-cluster-state=existing."""
    config.check_initial_cluster()
    ids = founding_ids(config)
    own_id, cluster_id = ids[config.name], initial_cluster.cluster_id(ids.values())
    for name, urls in _other_members(config).items():
        hello = PeerHello(cluster_id=cluster_id, from_id=own_id, to_id=ids[name], channel="probe")
        for url in urls:
            welcome = await probe(url, hello, security)
            code = welcome.code if welcome is not None else ""
            if code == "already-bootstrapped":
                raise MemberFailed(bootstrapped_text(own_id, config.data_dir))
            # "removed" means that the ID derived from the flags was removed from the cluster after this member lost its
            # disk. The member may have been added again with a new ID.
            if code in ("cluster-mismatch", "removed"):
                log.warn(
                    "a cluster runs already: joining it, as with --initial-cluster-state=existing", url=url
                )
                return await join_cluster(config, security), EMPTY_CONF
    if len(ids) == 1:  # Several founders have to derive the same ID, but members that join later learn it.
        cluster_id = initial_cluster.varied_cluster_id(cluster_id, random.SystemRandom().getrandbits(32))
    return _metadata(cluster_id, own_id), initial(tuple(ids.values()))


def founding_ids(config: Config) -> dict[str, int]:
    return initial_cluster.initial_members(config.initial_cluster, config.initial_cluster_token)


async def join_cluster(config: Config, security: Dialing | None) -> WalMetadata:
    """Returns the identity of a member that joins a running cluster. The cluster lists the new member by its peer URLs.
    That listing has no name until the member's first start, so a name shows that the ID is already in use. The member's
    log begins empty, and the leader fills it."""
    config.check_initial_cluster(is_new=False)
    own_urls = sorted(str(url) for url in config.initial_advertise_peer_urls)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + LAG_TIMEOUT_S
    while True:
        welcomes = await ask_cluster(config, security)
        own_listings = [
            (welcome.cluster_id, member)
            for welcome in welcomes
            for member in welcome.members
            if same_addresses(member.peerURLs, own_urls)
        ]
        started_ids = {member.ID for _, member in own_listings if member.name}
        unstarted = {
            (cluster_id, member.ID) for cluster_id, member in own_listings if member.ID not in started_ids
        }
        if len(unstarted) == 1:
            return _metadata(*unstarted.pop())
        # A lagging member may not list the new member yet, or may still list the previous member at this address. If
        # all members have responded, the leader is among them, so there is nothing to wait for.
        if (len(welcomes) == len(_other_members(config)) and not unstarted) or loop.time() > deadline:
            break
        await asyncio.sleep(0.2)
    if started_ids:
        raise MemberFailed(bootstrapped_text(max(started_ids), config.data_dir))
    member_urls = "; ".join(",".join(member.peerURLs) for member in welcomes[0].members)
    raise MemberFailed(
        f"no member of the cluster has the peer URLs {','.join(own_urls)} (they have: {member_urls}): "
        "add it first, with `kvctl member add`"
    )


def _other_members(config: Config) -> dict[str, list[str]]:
    """Returns the peer URLs of the other members in --initial-cluster, by name."""
    return {name: list(urls) for name, urls in config.initial_cluster.items() if name != config.name}


async def ask_cluster(config: Config, security: Dialing | None) -> list[PeerWelcome]:
    """Returns the responses of the other members, each with the cluster's ID and member list. Retries for up to
    JOIN_TIMEOUT_S, because a member that is starting, stopping or overloaded may not respond. Raises MemberFailed if
    none responds."""
    loop, hello = asyncio.get_running_loop(), PeerHello(channel="members")
    others = _other_members(config)

    async def ask(urls: Sequence[str]) -> PeerWelcome | None:
        for url in urls:
            welcome = await probe(url, hello, security)
            if welcome is not None and welcome.members:
                return welcome
        return None

    deadline, backoff = loop.time() + JOIN_TIMEOUT_S, Backoff(0.05, 1.0)
    while others:
        welcomes = await asyncio.gather(*(ask(urls) for urls in others.values()))
        if responses := [welcome for welcome in welcomes if welcome is not None]:
            return responses
        pause_s = backoff.next_s()
        if loop.time() + pause_s > deadline:
            break
        if backoff.failures == 1:
            log.info("waiting for a member of the cluster to respond", urls=_urls(others))
        await asyncio.sleep(pause_s)
    raise MemberFailed(
        f"could not retrieve cluster information from the given URLs: {', '.join(_urls(others)) or 'none given'}"
    )


def _urls(members: Mapping[str, Sequence[str]]) -> list[str]:
    return [url for urls in members.values() for url in urls]


def _metadata(cluster_id: int, member_id: int) -> WalMetadata:
    return WalMetadata(
        cluster_id=cluster_id,
        member_id=member_id,
        data_id=random.SystemRandom().getrandbits(63) | 1,  # never 0, which means "unknown"
        created_ms=int(time.time() * 1000),
    )


def founding_members(config: Config, directory: DataDir, start: Start) -> list[MemberRecord]:
    """Returns the founding members of a cluster whose log has no entry yet. The log knows only their ids; names and
    URLs come from the flags."""
    cluster = config.initial_cluster
    names = {member_id: name for name, member_id in founding_ids(config).items()}
    if len(start.founders) == len(names) == 1:
        names = dict(zip(start.founders, names.values()))  # a cluster of one, whose address may have changed
    if set(names) != set(start.founders):
        raise MemberFailed(
            f"the log in {directory.wal} was created with other members and has no entry yet: "
            "give the same --initial-cluster as at the first start"
        )
    # All founders must write identical records. With DNS discovery no founder knows the others' names, so all names are
    # omitted. Each member publishes its name when it starts serving.
    return [
        MemberRecord(
            member=Member(
                ID=member_id,
                name="" if config.discovery_srv else names[member_id],
                peerURLs=cluster[names[member_id]],
            )
        )
        for member_id in start.founders
    ]


def flag_peer_urls(config: Config) -> Mapping[str, Sequence[str]]:
    """Returns the peer URLs by member name from --initial-cluster, or nothing if the flag is not valid."""
    try:
        return config.initial_cluster
    except ConfigError:
        return {}


def peer_urls(machine: StateMachine, start: Start, seeds: Sequence[Member]) -> dict[int, list[str]]:
    """Returns the peer URLs of every other member by ID, including members whose addition is logged but not applied.
    `seeds` are the members from ask_cluster(). They are needed if this member's state and log are empty."""
    records = list(machine.cluster.members.values())
    for entry in start.entries:
        if entry.kind == EntryKind.CONFIG and entry.index > start.applied:
            _, context = decode(entry.data)
            records += ConfigContext.FromString(context).added
    urls = {member.ID: list(member.peerURLs) for member in seeds}
    urls |= {record.member.ID: list(record.member.peerURLs) for record in records}
    urls.pop(start.metadata.member_id, None)
    return urls
