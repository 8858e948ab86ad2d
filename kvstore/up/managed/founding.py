"""Creates a managed cluster whose only member is on this host.

The cluster is set up through a private member, so it is never open, and has no user but root and those of the host. Its
CA key is never written to a file. Every step can be repeated. Operations raise CertsError, HostsError and OSError.
"""

import shutil
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from kvstore.certs.authority import Authority, new_key
from kvstore.certs.settings import Ports
from kvstore.hosts import founding, users
from kvstore.hosts.records import HostsError
from kvstore.hosts.registrar import Registrar
from kvstore.services.certificates.secret import create_secret, read_secret
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed import enrollment
from kvstore.up.managed.address import require_free, require_own
from kvstore.up.managed.settings import with_sealed_key
from kvstore.up.private_member import private_member

CA_VALIDITY = timedelta(days=3650)


async def found(files: HostFiles, name: str, address: str, ports: Ports, flags: Mapping[str, Any]) -> None:
    """Makes an empty directory that of a managed member host. `flags` has the cluster's "settings" and "archive"."""
    require_own(address)
    require_free(address, ports)
    (files.path / layout.SETUP_MARKER).touch()
    secret, proxy_secret = (
        secret_in(files.path / each) for each in (layout.CLUSTER_SECRET, layout.PROXY_SECRET)
    )
    applicant = enrollment.prepare(
        files, name=name, address=address, is_member=True, ports=(ports.client, ports.peer)
    )
    applicant = replace(applicant, has_member_data=True)
    scratch = files.path / ".founding"
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir(mode=0o700)
    async with private_member(files.path / layout.MEMBER_DATA, scratch) as client:
        await users.enable_authentication(client)
        authority = Authority.create(new_key(), CA_VALIDITY)
        settings = with_sealed_key(flags["settings"], proxy_secret)
        await founding.create(client, authority, secret, proxy_secret, ports, settings, flags["archive"])
        reply = await founding.enroll_locally(client, secret, applicant)
        await Registrar(client, secret, reply.host_id, files.path / layout.RECORDS_COPY).upkeep()
    shutil.rmtree(scratch)
    enrollment.install(files, reply, applicant)


def secret_in(path: Path) -> str:
    """Returns the secret in a file, which is created if it does not exist."""
    create_secret(str(path))
    try:
        return read_secret(str(path)).password
    except ValueError as error:
        raise HostsError(str(error)) from None
