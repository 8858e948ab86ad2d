"""Assembles `kvctl announce` from the command for one instance and its subcommands."""

from kvstore.cli.commands.announce.docker import docker
from kvstore.cli.commands.announce.folder import folder
from kvstore.cli.commands.announce.instance import Announce, announce

__all__ = ["announce"]

Announce.subcommands |= {"docker": docker, "folder": folder}
