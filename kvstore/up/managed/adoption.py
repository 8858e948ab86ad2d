"""Makes a cluster managed: moves its CA key into the store, and enrolls the host that had the key.

Invariant: the key file is deleted only once the store has the key and this host can use it. Every step can be
repeated. Operations raise CertsError, ClientError, HostsError and OSError.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from kvstore.certs import settings
from kvstore.certs.names import CertsError
from kvstore.client import Client
from kvstore.hosts import founding
from kvstore.hosts.registrar import Registrar
from kvstore.services.certificates.secret import create_secret, read_secret
from kvstore.shared.certs_layout import CA_KEY
from kvstore.up import layout
from kvstore.up.directory import HostDirectory
from kvstore.up.managed import enrollment
from kvstore.up.managed.settings import with_sealed_key
from kvstore.up.managed.state import HostState

TIMEOUT_S = 30.0
"""The time limit for one request in seconds, which covers a restart of the member."""


async def adopt(directory: HostDirectory, name: str, address: str, flags: Mapping[str, Any]) -> HostState:
    """Returns the host's new state. `flags` has the settings with which its `kvctl up` runs (see status.py)."""
    files = directory.files
    if (state := files.state()) is None or not state.is_enrolled:
        state = await _import_and_enroll(directory, name, address, flags)
    async with admin_client(directory) as client:
        # This saves the copy of the records, without which the host could not move offline.
        await Registrar(client, files.secret(), state.id, files.path / layout.RECORDS_COPY).upkeep()
    (directory.certs.path / CA_KEY).unlink(missing_ok=True)
    return state


def admin_client(directory: HostDirectory) -> Client:
    files = directory.files
    return Client(files.endpoints(), certs_dir=files.identity("admin"), timeout_s=TIMEOUT_S)


async def _import_and_enroll(
    directory: HostDirectory, name: str, address: str, flags: Mapping[str, Any]
) -> HostState:
    files = directory.files
    directory.certs.authority()
    if (member := directory.own_member()) is None or not files.has_member_data:
        raise CertsError(
            f"this host has no member: copy {directory.certs.path} to a member's host, and adopt there"
        )
    ports = enrollment.ports_of(settings.read(member))
    create_secret(secret_path := str(files.path / layout.CLUSTER_SECRET))
    try:
        secret, proxy_secret = (read_secret(path).password for path in (secret_path, str(directory.secret)))
    except ValueError as error:
        raise CertsError(str(error)) from None
    applicant = enrollment.prepare(files, name=name, address=address, is_member=True, ports=ports)
    applicant = replace(applicant, held=("clients/root", member.label))
    root = directory.connection("root")["certs-dir"]
    async with Client(files.endpoints(), certs_dir=root, timeout_s=TIMEOUT_S) as client:
        await founding.import_ca(
            client,
            directory.certs,
            secret,
            proxy_secret,
            settings.Ports(*ports),
            with_sealed_key(flags["settings"], proxy_secret),
            flags["archive"],
        )
        reply = await founding.enroll_locally(client, secret, applicant)
    return enrollment.install(files, reply, applicant)
