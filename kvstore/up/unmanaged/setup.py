"""Adds the users of a new unmanaged cluster and enables authentication, once its member is ready.

The cluster is not open before that, because the member accepts only the client certificates in the host's directory.
If the operator has prepared certs/ and also given an address, the cluster is then adopted. Every step can be repeated.
"""

import asyncio
import sys
from pathlib import Path

from kvstore.certs.names import CertsError
from kvstore.client import Client, ClientError
from kvstore.hosts import users
from kvstore.hosts.records import HostsError
from kvstore.up import unit_identities
from kvstore.up.directory import HostDirectory
from kvstore.up.flags import with_keys
from kvstore.up.kinds import ROOT_USER, Unenrolled, identify
from kvstore.up.status import query
from kvstore.up.unmanaged import adoption
from kvstore.up.unmanaged.certificates import USERS


async def _set_up(directory: HostDirectory, name: str, address: str) -> None:
    host = identify(directory.path)
    if isinstance(host, Unenrolled):  # Otherwise, an earlier run was interrupted during the adoption.
        endpoints, root = directory.files.endpoints(), host.identity(ROOT_USER)
        async with Client(endpoints, certs_dir=root, timeout_s=adoption.TIMEOUT_S) as client:
            await users.add_with_presets(client, USERS)
            await users.enable_authentication(client)
        print(f"enabled authentication, with the users root, {', '.join(USERS)}", flush=True)
    if address:
        await adoption.adopt(directory, name, address, with_keys(query(str(directory.path))["flags"]))
        unit_identities.publish(directory.path)


def main(path: str, name: str, address: str) -> int | str:
    """Sets up the cluster of the directory at `path`. Returns an exit status or an error message."""
    directory = HostDirectory(Path(path))
    try:
        asyncio.run(_set_up(directory, name, address))
    except (CertsError, HostsError, ClientError, OSError, ValueError) as error:
        return f"Error: {error}"
    directory.setup_marker.unlink()
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
