"""Makes a cluster managed: moves its CA key into the store, and enrolls the host that had the key.

Invariant: the key file is deleted only once the store has the key and this host can use it. Every step can be
repeated. Operations raise CertsError, ClientError, HostsError and OSError.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from kvstore.certs import settings
from kvstore.certs.names import CertsError
from kvstore.client import Client
from kvstore.hosts import founding
from kvstore.hosts.registrar import Registrar
from kvstore.shared.certs_layout import CA_KEY
from kvstore.up import layout
from kvstore.up.directory import HostDirectory
from kvstore.up.kinds import ROOT_USER, Managed, identify
from kvstore.up.managed import enrollment
from kvstore.up.managed.founding import secret_in
from kvstore.up.managed.settings import with_sealed_key
from kvstore.up.managed.state import HostState
from kvstore.up.unmanaged import unit_users
from kvstore.up.unmanaged.certificates import Certificates

TIMEOUT_S = 30.0
"""The time limit for one request in seconds, which covers a restart of the member."""


async def adopt(directory: HostDirectory, name: str, address: str, flags: Mapping[str, Any]) -> HostState:
    """Returns the host's new state. `flags` has the settings with which its `kvctl up` runs (see status.py)."""
    files = directory.files
    if not isinstance(identify(files.path), Managed):
        await _import_and_enroll(directory, name, address, flags)
    state = files.state()
    async with Client(files.endpoints(), certs_dir=files.identity("admin"), timeout_s=TIMEOUT_S) as client:
        # This saves the copy of the records, without which the host could not move offline.
        await Registrar(client, files.secret(), state.id, files.path / layout.RECORDS_COPY).upkeep()
        # The units now get this host's own identities, but those of other hosts may still run with copies.
        if len(await client.members()) == 1:
            await unit_users.revoke(client, files.path)
    files.remove(f"{layout.CERTS}/{CA_KEY}")
    return state


async def _import_and_enroll(
    directory: HostDirectory, name: str, address: str, flags: Mapping[str, Any]
) -> None:
    files, certs = directory.files, Certificates(directory)
    certs.authority()
    member = certs.own_member()
    if member is None or not files.has_member_data:
        raise CertsError(f"this host has no member: copy {certs.path} to a member's host, and adopt there")
    ports = enrollment.ports_of(settings.read(member))
    secret, proxy_secret = secret_in(files.path / layout.CLUSTER_SECRET), secret_in(certs.secret)
    applicant = enrollment.prepare(files, name=name, address=address, is_member=True, ports=ports)
    applicant = replace(applicant, held=("clients/root", member.label))
    root = certs.holder("client", ROOT_USER).path
    async with Client(files.endpoints(), certs_dir=root, timeout_s=TIMEOUT_S) as client:
        await founding.import_ca(
            client,
            certs,
            secret,
            proxy_secret,
            settings.Ports(*ports),
            with_sealed_key(flags["settings"], proxy_secret),
            flags["archive"],
        )
        reply = await founding.enroll_locally(client, secret, applicant)
    enrollment.install(files, reply, applicant)
