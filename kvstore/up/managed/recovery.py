"""Makes a stopped host the only member of its cluster, with its own data or with that of a backup.

Invariants: no data is deleted, a cluster is never recovered while one of its members responds, and an interrupted
recovery can be repeated. Operations raise CertsError, HostsError and OSError.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvstore.certs.names import Member
from kvstore.certs.settings import Ports
from kvstore.client import Client, ClientError, Tls
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.rpc import methods
from kvstore.hosts import founding, store, users
from kvstore.hosts.records import MEMBER, Fleet, HostsError, label
from kvstore.hosts.registrar import Registrar, read_copy
from kvstore.pb.etcdserverpb_pb2 import StatusRequest
from kvstore.shared.system.durable import move_into_place
from kvstore.shared.system.memory_files import as_path
from kvstore.up import layout
from kvstore.up.managed import enrollment
from kvstore.up.managed.files import HostFiles
from kvstore.up.managed.private_member import private_member
from kvstore.up.managed.state import HostState

PROBE_S = 3.0
"""A former member that does not respond within this many seconds counts as stopped."""


@dataclass(frozen=True)
class Recovered:
    """The result of a recovery."""

    state: HostState
    key_count: int
    former_members: list[str]  # the names of the other hosts that had a member
    old_data: Path | None  # where the data that a backup has replaced is now


async def recover(
    files: HostFiles, secret: str, name: str, address: str, scratch: Path, restored: Path | None
) -> Recovered:
    """Recovers from the data directory `restored`, or from the host's own if that is None. `scratch` is a private
    directory. The caller holds the lock of the host's directory."""
    old, data = files.state(), files.path / layout.MEMBER_DATA
    if restored is None:  # Starting the member cannot be undone, so this check comes first.
        await _require_stopped(read_copy(files.path / layout.RECORDS_COPY), secret, files.endpoints())
    async with private_member(restored or data, scratch) as client:
        fleet = await store.load(client)
        if fleet.cluster is None:
            raise HostsError(
                "the data has no host records, because its cluster was never adopted or they were deleted: choose "
                "another backup, or restore this one with `kvctl snapshot restore`"
            )
        if old is not None and old.is_enrolled and old.cluster != fleet.cluster.uid:
            raise HostsError(
                f"{files.path} belongs to another cluster than the backup: move the directory away"
            )
        if restored is not None:
            await _require_stopped(fleet, secret, files.endpoints())
        if old is not None and label("host", old.id) in await users.revoked(client):
            files.remove(layout.ID_KEY)  # A removed ID is refused forever, so this becomes a new host.
        name = name or (old.name if old else "")
        applicant = enrollment.prepare(files, name=name, address=address, is_member=True)
        applicant = replace(applicant, has_member_data=True)
        # A backup does not know the recoveries that came after it, so the clock orders them.
        after = max(int(time.time()), old.generation if old else 0)
        reply = await founding.start_generation(client, secret, applicant, after)
        key_count = (await client.get("", prefix=True, count_only=True)).count
        await Registrar(client, secret, reply.host_id, files.path / layout.RECORDS_COPY).upkeep()
    # In this order, an interruption leaves a member that cannot start, instead of one that serves the wrong data.
    old_data = files.set_member_data_aside() if restored else None
    state = enrollment.install(files, reply, applicant)
    files.remove(layout.PENDING_JOIN)
    if restored is not None:
        move_into_place(str(restored), data)
    former = [host.name for host in fleet.hosts.values() if host.role == MEMBER and host.id != state.id]
    return Recovered(state, key_count, sorted(former), old_data)


async def _require_stopped(fleet: Fleet, secret: str, endpoints: Sequence[str]) -> None:
    """Raises HostsError if the secret is wrong, or if a member responds at `endpoints` or a recorded address."""
    certificate, key = founding.root_credentials(fleet, secret)
    recorded = [
        Ports(host.client_port, 0).client_url(Member(host.name, (host.address,)))
        for host in fleet.hosts.values()
        if host.role == MEMBER
    ]
    urls = sorted({*recorded, *endpoints})
    with as_path(fleet.managed().bundle.encode()) as ca, as_path((certificate + key).encode()) as pair:
        async with Client(urls, tls=Tls(ca, pair, pair), wait_for_endpoints=False) as client:
            running = list(filter(None, await asyncio.gather(*(_describe(client, url) for url in urls))))
    if running:
        raise HostsError(
            f"members of this cluster are still running: {', '.join(running)}. A cluster that has a leader needs no "
            "recovery. Otherwise, stop them all, and recover on the host with the highest term and index"
        )


async def _describe(client: Client, url: str) -> str:
    """Returns the state of the member at a URL, or "" if it does not respond."""
    with contextlib.suppress(ClientError):
        status = await client.caller.at(
            parse_endpoints([url])[0], methods.STATUS, StatusRequest(), timeout_s=PROBE_S
        )
        return f"{url} ({'has a leader' if status.leader else '; '.join(status.errors)})"
    return ""
