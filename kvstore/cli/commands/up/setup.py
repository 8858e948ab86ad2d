"""Adds the users of a new cluster and enables authentication. `kvctl up` runs it once, when the member is ready.

The cluster is not open before that, because the member accepts only the client certificates in the host's directory.
With an address, the cluster is then adopted. Every step can be repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import shutil
import sys
from pathlib import Path

from kvstore import client as aio
from kvstore.certs.names import CertsError
from kvstore.cli.commands.up.shared_settings import with_key
from kvstore.cli.commands.user import USER_EXISTS
from kvstore.cli.failures import CommandFailed
from kvstore.cli.lazy import methods, pb
from kvstore.cli.main import main as kvctl
from kvstore.cli.options import from_environment
from kvstore.cli.run import with_client
from kvstore.hosts.records import HostsError
from kvstore.up import unit_identities
from kvstore.up.directory import FIRST_MEMBER, USERS, HostDirectory
from kvstore.up.status import query


async def _add_root(client: aio.Client) -> None:
    try:
        await client.caller.write(
            methods.USER_ADD, pb.AuthUserAddRequest(name="root", options={"no_password": True})
        )
    except aio.ClientError as error:
        if error.message != USER_EXISTS:
            raise


def _enable_authentication() -> int:
    """Returns an exit status. Raises CommandFailed."""
    with_client(from_environment(os.environ), _add_root)
    additions = [["user", "add", user, "--no-password", "--preset", user] for user in USERS]
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), "utf-8")):  # Errors go to stderr.
        for words in (*additions, ["auth", "enable"]):
            if status := kvctl(words):
                return status
    print(f"enabled authentication, with the users root, {', '.join(USERS)}", flush=True)
    return 0


async def _adopt(directory: HostDirectory, name: str, address: str) -> None:
    from kvstore.hosts import founding
    from kvstore.up.managed import adoption

    await adoption.adopt(directory, name, address, with_key(query(str(directory.path))["flags"]))
    unit_identities.publish(directory.path)
    # Other hosts may depend on a directory that the operator has prepared with `kvctl certs init`.
    if directory.certs.holder("member", FIRST_MEMBER.name).path.exists():
        async with adoption.admin_client(directory) as client:
            await founding.revoke_shared(client)
        shutil.rmtree(directory.certs.path)


def main(path: str, name: str, address: str) -> int | str:
    """Sets up the cluster of the directory at `path`. Returns an exit status or an error message."""
    directory = HostDirectory(Path(path))
    try:
        if directory.files.state() is None and (status := _enable_authentication()):
            return status
        if address:
            asyncio.run(_adopt(directory, name, address))
    except CommandFailed as failure:
        return f"Error: {failure.message}"
    except (CertsError, HostsError, aio.ClientError, OSError) as error:
        return f"Error: {error}"
    directory.setup_marker.unlink()
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
