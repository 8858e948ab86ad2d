"""The commands of kvctl that do not run on every operating system."""

import sys

from kvstore.cli.failures import BAD_FEATURE, CommandFailed

LINUX_ONLY = ("announce", "route dns", "route haproxy", "up")
"""The commands that use socket options or /proc files that only Linux has."""
NOT_ON_WINDOWS = ("deploy", "route", "snapshot restore", "archive", "migrate")
"""The commands that need POSIX signals, file locks or directory handles."""


def is_among(command: str, names: tuple[str, ...]) -> bool:
    """Returns whether a command, such as "lease grant", is one of `names` or a subcommand of one."""
    return any(f"{command} ".startswith(f"{name} ") for name in names)


def require_platform(command: str) -> None:
    """Raises CommandFailed if the command cannot run on this operating system."""
    system: str = sys.platform
    if system != "linux" and is_among(command, LINUX_ONLY + NOT_ON_WINDOWS * (system == "win32")):
        where = "in WSL or in a container" if system == "win32" else "in a container or on a Linux host"
        raise CommandFailed(f"kvctl {command} requires Linux: run it {where}", BAD_FEATURE)
