"""Reads what a host must follow, and finds the cluster again when the host's endpoints no longer work.

Invariants: a host follows only a quorum of its own cluster, never returns to a generation before a recovery, and never
installs CAs that would reject its own certificates.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from kvstore.client import Client, ClientError, Op
from kvstore.client.results import KeyValue, Member, RangeResult
from kvstore.client.rpc.sources import EndpointsFile, followed
from kvstore.hosts.records import CLUSTER_KEY, RECORDS, SETTINGS_KEY, STATUSES, Fleet, Unavailable
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed.state import HostState


@dataclass(frozen=True)
class View:
    """The members, and the records that this host may read. An unmanaged host reads no records."""

    members: list[Member]
    fleet: Fleet
    endpoint: str  # the one that has responded
    status: KeyValue | None = None  # the host's own

    def endpoints(self, state: HostState) -> list[str]:
        """Returns the voters' client URLs. The host's own member may be about to restart at a new address."""
        return sorted(
            url
            for member in self.members
            if not member.is_learner
            for url in ([state.client_url] if self._is_own(member, state) else member.client_urls)
        )

    def has_member_of(self, state: HostState) -> bool:
        return any(self._is_own(member, state) for member in self.members)

    @property
    def generation(self) -> int:
        return self.fleet.cluster.generation if self.fleet.cluster else 0

    def _is_own(self, member: Member, state: HostState) -> bool:
        return bool(state.member) and (member.id, self.generation) == (state.member_id, state.generation)


def following_client(files: HostFiles, certs: Path) -> Client:
    """Returns a client that follows the host's endpoints. Raises ValueError and OSError."""
    source = EndpointsFile(str(files.path / layout.ENDPOINTS))
    return Client(followed(files.endpoints(), source), certs_dir=certs, wait_for_endpoints=False)


def followed_keys(host_id: str) -> list[str]:
    """Returns the keys that make up a managed host's view. The host's own status is the last."""
    return [CLUSTER_KEY, SETTINGS_KEY, RECORDS + host_id, STATUSES + host_id]


async def read_managed(client: Client, state: HostState) -> View:
    """Returns the present view. Raises ClientError, and Unavailable if the host must not follow what it has read."""
    members = await client.members()
    endpoint = client.caller.choice.pinned
    result = await client.txn(success=[Op.get(key) for key in followed_keys(state.id)])
    *records, status = (response.kvs for response in result.responses if isinstance(response, RangeResult))
    fleet = Fleet.parse(((kv.key, kv.value) for kvs in records for kv in kvs), result.header.revision)
    if endpoint != client.caller.choice.pinned:  # The two responses could come from different generations.
        raise Unavailable(f"{endpoint.name} has stopped responding")
    if fleet.cluster is None:
        raise Unavailable(f"the key {CLUSTER_KEY} is missing; a running member host restores it")
    if objection := state.objection(fleet.cluster):
        raise Unavailable(
            f"the key {CLUSTER_KEY} at {endpoint.name} {objection}; if it was overwritten, a running member host "
            "restores it"
        )
    return View(members, fleet, endpoint.name, next(iter(status), None))


async def search(urls: Iterable[str], certs: Path, read: Callable[[Client], Awaitable[View]]) -> View | None:
    """Reads from all URLs concurrently, and returns the view with the highest generation, or None."""

    async def ask(url: str) -> View | None:
        try:
            async with Client(url, certs_dir=certs, wait_for_endpoints=False, timeout_s=2) as client:
                return await read(client)
        except ClientError, Unavailable, ValueError:
            return None

    views = await asyncio.gather(*map(ask, urls))
    return max(filter(None, views), key=lambda view: view.generation, default=None)
