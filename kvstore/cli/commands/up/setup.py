"""Adds the users of a new cluster and enables authentication. `kvctl up` runs it once, when the member is ready.

The cluster is not open before that, because the member accepts only the client certificates in the host's directory.
Every step can be repeated.
"""

from __future__ import annotations

import os
import sys

from kvstore import client as aio
from kvstore.cli.commands.user import USER_EXISTS
from kvstore.cli.failures import CommandFailed
from kvstore.cli.lazy import methods, pb
from kvstore.cli.main import main as kvctl
from kvstore.cli.options import from_environment
from kvstore.cli.run import with_client
from kvstore.up.directory import USERS


async def _add_root(client: aio.Client) -> None:
    try:
        await client.caller.write(
            methods.USER_ADD, pb.AuthUserAddRequest(name="root", options={"no_password": True})
        )
    except aio.ClientError as error:
        if error.message != USER_EXISTS:
            raise


def main(marker: str) -> int | str:
    """Deletes the file `marker` on success. Returns an exit status or an error message."""
    try:
        with_client(from_environment(os.environ), _add_root)
    except CommandFailed as failure:
        return f"Error: {failure.message}"
    additions = [["user", "add", user, "--no-password", "--preset", user] for user in USERS]
    for words in (*additions, ["auth", "enable"]):
        if status := kvctl(words):
            return status
    os.unlink(marker)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
