"""Decides which child processes (*parts*) `kvctl up` runs, and builds their command lines and environments.

The result depends only on the Launch and on the files in INPUTS, so the supervisor asks again when one of them changes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from kvstore.up import layout
from kvstore.up.decisions import AGENT, ANNOUNCER, MEMBER, PROXY, SETUP
from kvstore.up.plan import Launch, Program

TYPE_CHECKING = False  # instead of typing.TYPE_CHECKING, to save the import
if TYPE_CHECKING:
    from typing import Any

INPUTS = (layout.STATE, layout.SETTINGS, layout.ARCHIVE)
ENDPOINTS_VARIABLE = "_KVCTL_ENDPOINTS_FILE"
_PYTHON = (sys.executable, "-P", "-m")
_KVCTL = (*_PYTHON, "kvstore.cli")
_NOT_INHERITED = {
    *("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "KVCTL_CONFIG"),
    *("KVSTORE_CONFIG_FILE", "ETCD_CONFIG_FILE"),  # With a file, the member would ignore --certs-dir.
}
_ARCHIVE_PREFIXES = ("AWS_", "KVSTORE_ARCHIVE_")
_MEMBER_DEFAULTS = {
    "KVSTORE_DEFAULT_LOG_FORMAT": "console",
    "KVSTORE_DEFAULT_AUTO_COMPACTION_RETENTION": "24h",
}


class Parts:
    """The parts that the directory calls for now. The constructor raises OSError."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._state, self._settings, self._archive = (
            layout.read_object(launch.directory, name) for name in INPUTS
        )
        self._is_managed = bool(self._state.get("id"))

    def programs(self) -> list[Program]:
        launch, programs = self._launch, []
        if variables := self._state["member"] if self._is_managed else launch.member:
            programs.append(self._member(variables))
        if launch.setup:
            command = [*_PYTHON, "kvstore.cli.commands.up.setup", launch.directory, *launch.setup]
            programs.append(Program(SETUP, command, _environment(launch.connections["root"])))
        if launch.engine and (not launch.awaited_path or os.path.exists(launch.awaited_path)):
            programs.append(self._announcer())
        elif launch.follows_members:
            programs.append(
                Program(AGENT, [*_PYTHON, "kvstore.up.agent", launch.directory], _environment({}))
            )
        return [*programs, self._proxy()] if launch.proxy_flags else programs

    @property
    def needs_https(self) -> bool:
        """Whether the cluster's settings call for HTTPS."""
        return self._is_managed and bool(self._settings.get("acme_email") or self._settings.get("https"))

    def warnings(self) -> list[str]:
        """Returns a warning for each flag that differs from the cluster's settings."""
        if not self._is_managed:
            return []
        archive = self._state["member"] and self._launch.archive.get("url")
        given = self._launch.settings | {"archive": archive, "https": "", "acme_eab_key_file": ""}
        actual = self._settings | {"archive": self._archive.get("url")}
        return [
            f"this host's --{name.replace('_', '-')} differs from the cluster's setting, which takes precedence: "
            "remove it, or change the setting with `kvctl host settings`"
            for name, value in given.items()
            if value and value != actual.get(name)
        ]

    def _path(self, *names: str) -> str:
        return os.path.join(self._launch.directory, *names)

    def _member(self, settings: Mapping[str, str]) -> Program:
        variables = {**settings, "_KVSTORE_FORCED_FILE": self._path(layout.FORCED_MARKER)}
        certs = variables.pop("ETCD_CERTS_DIR", "")
        host, _, port = variables["ETCD_LISTEN_CLIENT_URLS"].partition("://")[2].rpartition(":")
        if not host.startswith("127.") and host not in ("localhost", "0.0.0.0", "[::]", "[::1]"):
            # Clients that were started before the host got its address still connect to loopback.
            variables["ETCD_LISTEN_CLIENT_URLS"] += f",https://127.0.0.1:{port}"
        if self._is_managed:
            certs = self._path(layout.IDENTITY, "member")
            variables["_KVSTORE_REGISTRAR_SOCKET"] = self._path(layout.REGISTRAR)
        command = [
            *_PYTHON,
            "kvstore",
            f"--certs-dir={certs}",
            f"--data-dir={self._path(layout.MEMBER_DATA)}",
        ]
        environment = _MEMBER_DEFAULTS | _environment({}) | variables
        if self._is_managed and self._archive:
            environment = self._with_archive(environment)
        return Program(MEMBER, command, environment, str(self._archive))

    def _with_archive(self, environment: dict[str, str]) -> dict[str, str]:
        """Replaces the host's own archive settings with those of the cluster."""
        archive = self._archive
        replaced = ("_ARCHIVE_URL", "_ARCHIVE_KEY_FILE")
        variables = {name: value for name, value in environment.items() if not name.endswith(replaced)}
        if archive.get("url"):
            variables |= {
                name: value for name, value in archive.items() if name.startswith(_ARCHIVE_PREFIXES)
            }
            variables["KVSTORE_ARCHIVE_URL"] = archive["url"]
            if archive.get("key") != "none":
                variables["KVSTORE_ARCHIVE_KEY_FILE"] = self._path(layout.ARCHIVE_KEY)
        return variables

    def _announcer(self) -> Program:
        environment = self._client_environment("announcer", "host")
        if self._launch.follows_members:
            environment[layout.AGENT_VARIABLE] = self._launch.directory
        command = [*_KVCTL, "announce", "docker", f"--engine={self._launch.engine}"]
        return Program(ANNOUNCER, command, environment, self._state.get("name"))

    def _proxy(self) -> Program:
        launch = self._launch
        # `docker stop` kills the container after 10 s. The proxy gets 7 s, which leaves time to stop the member.
        flags = [f"--state-dir={self._path(layout.PROXY_STATE)}", "--stop-timeout=7s"]
        # The proxies of all hosts share TLS private keys through the store, encrypted with a common secret. If this
        # proxy created its own secret, the others would be unable to decrypt the keys that it stores.
        values: dict[str, Any] = launch.unmanaged_proxy_options
        if self._is_managed:
            values = {"secret_file": self._path(layout.PROXY_SECRET)}
            if self._settings.get("acme_email"):
                values |= {name: self._settings.get(name) for name in ("acme_email", "acme_directory")}
                values["acme_cacert"] = self._settings.get("acme_cacert") and self._path(layout.ACME_CA)
                # Without the key, the proxy must still start and serve its certificates.
                if self._settings.get("acme_eab_kid") and os.path.exists(self._path(layout.ACME_EAB_KEY)):
                    values["acme_eab_kid"] = self._settings["acme_eab_kid"]
                    values["acme_eab_key_file"] = self._path(layout.ACME_EAB_KEY)
            if self.needs_https and not launch.has_https_flag:
                values["listen_https"] = ":443"
        flags += [f"--{name.replace('_', '-')}={value}" for name, value in values.items() if value]
        command = [*_KVCTL, "route", "builtin", *flags, *launch.proxy_flags]
        contents = "".join(self._settings.get(name, "") for name in ("acme_cacert", "acme_eab_key"))
        return Program(PROXY, command, self._client_environment("proxy", "proxy"), contents)

    def _client_environment(self, user: str, identity: str) -> dict[str, str]:
        """Returns the environment of a part that connects as `identity`, or as `user` on an unmanaged host."""
        connection = self._launch.connections[user]
        if self._is_managed:
            connection = connection | {"certs-dir": self._path(layout.IDENTITY, identity)}
        followed = {ENDPOINTS_VARIABLE: self._path(layout.ENDPOINTS)} if self._launch.follows_members else {}
        return _environment(connection) | followed


def _environment(connection: Mapping[str, str]) -> dict[str, str]:
    """Returns this process's variables, with the given connection settings. The settings are not passed as flags,
    because every user can read a command line."""
    inherited = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED}
    return inherited | {f"KVCTL_{key.upper().replace('-', '_')}": value for key, value in connection.items()}
