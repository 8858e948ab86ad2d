"""Reads and writes the host records with an administrator's client. Functions raise ClientError."""

import time
from collections.abc import Iterable, Mapping

from kvstore import client as aio
from kvstore.client.requests import prefix_end
from kvstore.client.results import RangeResult, TxnResult
from kvstore.client.rpc import methods
from kvstore.hosts import rotation
from kvstore.hosts.records import (
    CLUSTER_KEY,
    PRIVATE,
    RECORDS,
    ROOT,
    SETTINGS_KEY,
    STATUSES,
    Fleet,
    Host,
    encode_settings,
)
from kvstore.pb.etcdserverpb_pb2 import Member, MemberListRequest

ARCHIVE_KEY, PROXY_SECRET_KEY, CA_KEYS = f"{PRIVATE}archive", f"{PRIVATE}proxy-secret", f"{PRIVATE}ca/"


async def load(client: aio.Client) -> Fleet:
    result = await client.get(ROOT, prefix=True)
    return Fleet.parse(((kv.key, kv.value) for kv in result.kvs), result.header.revision)


async def load_without_statuses(client: aio.Client) -> Fleet:
    """Returns everything but the hosts' statuses, which are half of the keys."""
    after_statuses, after_root = (prefix_end(key.encode()) for key in (STATUSES, ROOT))
    reads = [aio.Op.get(ROOT, range_end=STATUSES), aio.Op.get(after_statuses, range_end=after_root)]
    return _fleet_of(await client.txn(success=reads))


async def load_host(client: aio.Client, host_id: str) -> Fleet:
    """Returns the cluster, the settings, the private values and the record of one host."""
    return _fleet_of(await client.txn(success=_reads([RECORDS + host_id])))


def _fleet_of(result: TxnResult) -> Fleet:
    kvs = (kv for each in result.responses if isinstance(each, RangeResult) for kv in each.kvs)
    return Fleet.parse(((kv.key, kv.value) for kv in kvs), result.header.revision)


def _reads(keys: Iterable[str]) -> list[aio.Op]:
    return [aio.Op.get(PRIVATE, prefix=True), *map(aio.Op.get, (CLUSTER_KEY, SETTINGS_KEY, *keys))]


class RecordCache:
    """Remembers the hosts' records, so that each enrollment fetches only those that have changed."""

    def __init__(self) -> None:
        self._known = Fleet()

    async def load(self, client: aio.Client, keys: Iterable[str]) -> Fleet:
        """Returns the present cluster, settings, private values and hosts, and the given keys. A record that the
        caller may commit() must be among these keys."""
        reads, known = _reads(keys), self._known
        while True:
            changed = aio.Op.get(RECORDS, prefix=True, min_mod_revision=known.revision + 1)
            result = await client.txn(success=[changed, *reads])
            ranges = [response for response in result.responses if isinstance(response, RangeResult)]
            fleet = Fleet.parse(
                ((kv.key, kv.value) for each in ranges for kv in each.kvs), result.header.revision
            )
            # A recovery begins another history, and changes the cluster's record.
            is_continued = fleet.cluster == known.cluster and fleet.revision >= known.revision
            are_valid = all(
                kv.key.decode(errors="replace").removeprefix(RECORDS) in fleet.hosts for kv in ranges[0].kvs
            )
            fleet.hosts = known.hosts | fleet.hosts
            is_complete = are_valid and len(fleet.hosts) == ranges[0].count  # The count reveals deletions.
            if not known.revision or (is_continued and is_complete):
                self._known = fleet if is_complete else Fleet()
                return fleet
            known = Fleet()


async def commit(
    client: aio.Client, fleet: Fleet, changes: Mapping[str, bytes | None], depends_on: Iterable[str] = ()
) -> bool:
    """Writes the changes, in which None deletes a key. Returns False without writing if one of their keys, or of
    `depends_on`, has changed since `fleet` was read. A dependency that ends with a slash is a prefix, in which only
    deletions go unnoticed."""
    guards = []
    for key in {*changes, *depends_on}:
        if key.endswith("/"):
            guards.append(aio.Compare.mod_revision(key, prefix=True) < fleet.revision + 1)
        elif key in fleet.values:
            guards.append(aio.Compare.value(key) == fleet.values[key])
        else:
            guards.append(aio.Compare.version(key) == 0)
    writes = [
        aio.Op.delete(key) if value is None else aio.Op.put(key, value)
        for key, value in changes.items()
        if value != fleet.values.get(key)
    ]
    return (await client.txn(guards, writes)).succeeded


async def write_settings(client: aio.Client, changes: Mapping[str, str]) -> None:
    """Changes some of the settings that all hosts follow. An empty value deletes a setting. Raises HostsError."""
    while True:
        fleet = await load(client)
        fleet.managed()
        settings = {name: value for name, value in {**fleet.settings, **changes}.items() if value}
        if await commit(client, fleet, {SETTINGS_KEY: encode_settings(settings)}):
            return


async def members(client: aio.Client) -> list[Member]:
    return list((await client.caller.read(methods.MEMBER_LIST, MemberListRequest(linearizable=True))).members)


def member_of(host: Host, all_members: list[Member]) -> Member | None:
    """Returns a host's member. The ID finds it during a move, and the URL before the ID has been recorded."""
    matches = [member for member in all_members if f"{member.ID:x}" == host.member_id]
    matches += [member for member in all_members if host.peer_url in member.peerURLs]
    return next(iter(matches), None)


def strays(fleet: Fleet, all_members: list[Member]) -> list[str]:
    """Returns the names of the members that belong to no enrolled host."""
    known = [member_of(host, all_members) for host in fleet.hosts.values()]
    return [member.name or member.peerURLs[0] for member in all_members if member not in known]


async def rotation_obstacles(client: aio.Client, fleet: Fleet, revoked: Mapping[str, int]) -> list[str]:
    """Describes what, besides its hosts, a rotation has to wait for."""
    cluster = fleet.managed()
    obstacles = [
        f"{name} (a member whose host has not joined)" for name in strays(fleet, await members(client))
    ]
    if (rotation.stage(cluster), cluster.rotation_target) == (rotation.REISSUE, rotation.FINISH):
        obstacles += [
            f"{label} (renew or revoke it)" for label in rotation.stranded(fleet, revoked, time.time())
        ]
    return obstacles
