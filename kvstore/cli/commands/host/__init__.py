"""kvctl host: manage the hosts of a secure cluster."""

import click

from kvstore.cli.commands.host.adopt import adopt
from kvstore.cli.commands.host.fleet import list_, remove, token
from kvstore.cli.commands.host.recover import recover
from kvstore.cli.commands.host.settings import settings
from kvstore.cli.commands.host.unmanaged import Change, Peer, add, move, replace
from kvstore.cli.options import CommandGroup

__all__ = ["Change", "Peer", "add", "host", "move", "replace"]


@click.group("host", cls=CommandGroup)
def host() -> None:
    """Manage the hosts of a cluster.

    A host joins a managed cluster with a token. The commands add, replace and move are for clusters whose CA is in a
    directory: each changes the membership, issues a certificate, and prints the commands that start the member.
    """


host.add_command(adopt)
host.add_command(settings)
host.add_command(token)
host.add_command(list_)
host.add_command(remove)
host.add_command(add)
host.add_command(replace)
host.add_command(move)
host.add_command(recover)
