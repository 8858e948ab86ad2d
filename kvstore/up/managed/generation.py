"""Stops a host from serving a cluster that a recovery has replaced. Each recovery raises the cluster's *generation*.

Invariant: once a host has heard of a later generation, from a token or from a member, its old member never runs again.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from kvstore.client import Client
from kvstore.hosts.probe import Description, describe_all
from kvstore.up.files import HostFiles
from kvstore.up.managed import known_members
from kvstore.up.managed.state import HostState


async def ask_members(files: HostFiles, state: HostState, client: Client | None = None) -> list[Description]:
    """Returns what the members of the host's cluster say at all addresses that the host knows. They respond even if
    they do not know this host, as after a restore from a backup that is older than the host. A `client` saves the
    TLS handshakes with the present voters. Raises ValueError and OSError."""
    urls = known_members.client_urls(files, state)
    # Any other URL gets a new connection, because a seed's DNS name may now lead to the recovered member.
    voters = urls.intersection(files.endpoints() if client else ())
    requests = [describe_all(client, sorted(voters))] if client else []
    if others := sorted(urls - voters):
        requests.append(_connect_and_describe(files, others))
    groups = await asyncio.gather(*requests)
    return [each for group in groups for each in group if each.cluster_uid == state.cluster]


async def _connect_and_describe(files: HostFiles, urls: list[str]) -> list[Description]:
    async with Client(urls, certs_dir=files.identity("host"), wait_for_endpoints=False) as client:
        return await describe_all(client, urls)


def follow_latest(files: HostFiles, members: list[Description]) -> str:
    """Calls follow() with the latest generation that one of the members has."""
    latest = max((member.generation for member in members), default=0)
    return follow(files, latest, [member.url for member in members if member.generation == latest])


def follow(files: HostFiles, generation: int, endpoints: Iterable[str]) -> str:
    """Gives up the host's member and endpoints if `generation` is later than the host's. The member's data is set aside
    once the member has stopped. Returns a line for the log, or "" if nothing has changed. Raises OSError."""
    state = files.state()
    if generation <= state.generation:
        return ""
    files.write_endpoints(endpoints)
    files.write_state(replace(state, generation=generation, member={}, member_id=0))
    effect = "stopping this host's old member" if state.member else "following it"
    return f"the cluster has been recovered at {', '.join(files.endpoints())}; {effect}"
