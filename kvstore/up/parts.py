"""Builds the command line and the environment of each child process (*part*) of `kvctl up`."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from kvstore.certs import settings
from kvstore.certs.directory import Holder
from kvstore.certs.names import ip_address
from kvstore.shared.system.address_guard import RUN_VARIABLE
from kvstore.up.decisions import ANNOUNCER, MEMBER, PROXY, SETUP
from kvstore.up.directory import HostDirectory
from kvstore.up.plan import Program

_PYTHON = (sys.executable, "-P", "-m")
_KVCTL = (*_PYTHON, "kvstore.cli")
_NOT_INHERITED = {
    *("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "KVCTL_CONFIG"),
    *("KVSTORE_CONFIG_FILE", "ETCD_CONFIG_FILE"),  # With a file, the member would ignore --certs-dir.
}
_RUN_ID = os.urandom(8).hex()
_MEMBER_DEFAULTS = {
    "KVSTORE_DEFAULT_LOG_FORMAT": "console",
    "KVSTORE_DEFAULT_AUTO_COMPACTION_RETENTION": "24h",
}


def member(directory: HostDirectory, holder: Holder) -> Program:
    """Returns the member's process. Variables of the form KVSTORE_* override the settings in its directory."""
    variables = settings.read(holder)
    del variables["ETCD_CERTS_DIR"]
    variables["_KVSTORE_FORCED_FILE"] = str(directory.forced_marker)
    listen_url = urlsplit(variables["ETCD_LISTEN_CLIENT_URLS"])
    address = ip_address(listen_url.hostname or "")
    if address is not None and not (address.is_loopback or address.is_unspecified):
        # Clients that were started before the host got its address still connect to loopback.
        variables["ETCD_LISTEN_CLIENT_URLS"] += f",https://127.0.0.1:{listen_url.port}"
    command = [*_PYTHON, "kvstore", f"--certs-dir={holder.path}", f"--data-dir={directory.member_data}"]
    return Program(MEMBER, command, _MEMBER_DEFAULTS | _environment({}) | variables)


def setup(directory: HostDirectory) -> Program:
    command = [*_PYTHON, "kvstore.cli.commands.up.setup", str(directory.setup_marker)]
    return Program(SETUP, command, _environment(directory.connection("root")))


def announcer(connection: Mapping[str, str], engine: str) -> Program:
    return Program(ANNOUNCER, [*_KVCTL, "announce", "docker", f"--engine={engine}"], _environment(connection))


def proxy(directory: HostDirectory, connection: Mapping[str, str], flags: Sequence[str]) -> Program:
    # `docker stop` kills the container after 10 s. The proxy gets 7 s, which leaves time to stop the member.
    defaults = [f"--state-dir={directory.proxy_state}", "--stop-timeout=7s"]
    return Program(PROXY, [*_KVCTL, "route", "builtin", *defaults, *flags], _environment(connection))


def _environment(connection: Mapping[str, str]) -> dict[str, str]:
    """Returns this process's variables, with the given connection settings. The settings are not passed as flags,
    because every user can read a command line."""
    inherited = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED}
    inherited[RUN_VARIABLE] = _RUN_ID
    return inherited | {f"KVCTL_{key.upper().replace('-', '_')}": value for key, value in connection.items()}
