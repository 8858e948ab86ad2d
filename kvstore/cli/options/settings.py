"""The settings that select a cluster, an identity and an output format.

From highest to lowest precedence, a setting comes from a flag, KVCTL_*, ETCDCTL_* or a context (a named set of
connection settings in the configuration file).
Importing the client takes most of kvctl's startup time, so this module imports the client only when a command needs it.
"""

import contextlib
import getpass
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import click

from kvstore import client as aio
from kvstore.cli.failures import BAD_ARGUMENTS, BAD_FEATURE, CommandFailed, bad_arguments
from kvstore.client import contexts
from kvstore.client.endpoints import parse_endpoints, without_passwords
from kvstore.client.rpc.sources import context_source, followed
from kvstore.shared.context_file import FIELDS, location
lazy from kvstore.cli import output
lazy from kvstore.cli.unit_identity import until_identity
lazy from kvstore.client.tls import from_directory

MIN_KEEPALIVE_S = 10.0  # as in Go clients; servers close connections that ping much more often
MAX_MESSAGE_BYTES = 2**31 - 1
DEFRAG_TIMEOUT_S = 3600.0
"""The default time to wait for a defragmentation or a physical compaction, which grows with the database."""
CONNECTION = (
    *(key.replace("-", "_") for key in FIELDS),
    *("discovery_srv", "auth_jwt_token", "insecure_skip_tls_verify"),
)
"""The settings that select a cluster or an identity."""
FORMATS = ("simple", "json", "fields", "table", "protobuf")


@dataclass(frozen=True, repr=False)
class Settings:
    """The settings from flags and environment. It is ctx.obj of every command."""

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    context: str = ""
    discovery_srv: str = ""
    discovery_srv_name: str = ""
    insecure_discovery: bool = True
    command_timeout_s: float = 5.0
    dial_timeout_s: float = 2.0
    keepalive_time_s: float = 2.0
    keepalive_timeout_s: float = 6.0
    write_out: str = "simple"
    hex: bool = False
    debug: bool = False
    certs_dir: str = ""
    cacert: str = ""
    cert: str = ""
    key: str = ""
    insecure_skip_tls_verify: bool = False
    insecure_transport: bool = True
    user: str = ""  # name, or name:password
    user_flag: str = "--user"
    password: str = ""
    auth_jwt_token: str = ""
    max_request_bytes: int = 0  # 0: only the server's limit applies
    max_recv_bytes: int = 0
    sources: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The flag or environment variable that gave each setting, by parameter name."""

    @property
    def given_timeout_s(self) -> float | None:
        """The value of --command-timeout or of its environment variable, or None if the user gave neither."""
        return self.command_timeout_s if "command_timeout" in self.sources else None

    @property
    def maintenance_timeout_s(self) -> float:
        """The seconds to wait for work on the whole database, for which the default command timeout is too short."""
        return DEFRAG_TIMEOUT_S if self.given_timeout_s is None else self.given_timeout_s

    def given(self) -> dict[str, str]:
        """Returns the settings that came from a flag or an environment variable, limited to those that a context can
        store."""
        values = {**vars(self), "endpoints": ",".join(self.endpoints)}
        return {key: values[name] for key in FIELDS if (name := key.replace("-", "_")) in self.sources}

    def with_context(self, *, is_announcer: bool = False) -> Settings:
        """Returns the settings with the missing values filled in from the selected or current context, if one applies.
        Without any configuration, a systemd unit or an announcer uses its identity from kvstore-up.service. Raises
        CommandFailed."""
        if "context" in self.sources and not self.context:  # typically an unset variable in a script
            raise bad_arguments("--context is empty: `kvctl context list` shows the names")
        if self.sources.get("context", "").startswith("--"):
            # A leftover variable must not send `kvctl --context prod`, or that context's password, to another cluster.
            ignored_names = {name for name in CONNECTION if self._variable(name)}
            if ignored_names:
                sources = {name: source for name, source in self.sources.items() if name not in ignored_names}
                defaults = {name: getattr(Settings(), name) for name in ignored_names}
                return replace(self, sources=sources, **defaults).with_context()
        given = self.given()
        if self.discovery_srv:
            given["endpoints"] = ",".join(self.endpoints)
        unit_user = os.environ.get("_KVCTL_UNIT_IDENTITY")
        try:
            name, context_settings = contexts.select(self.context, given, os.environ)
            has_cluster = (
                name or given.keys() & {"endpoints", *contexts.PATHS} or "KVCTL_CONFIG" in os.environ
            )
            if not has_cluster and unit_user:
                from kvstore.cli.unit_identity import wait_for_identity  # Only systemd units need it.

                wait_for_identity(unit_user)
                name, context_settings = contexts.select(self.context, given, os.environ)
        except ValueError as error:
            raise CommandFailed(str(error)) from None
        self._warn_if_redirected(name)
        if not name:
            endpoints = self.endpoints
            if (unit_user or is_announcer) and not has_cluster and not self._is_configured():
                endpoints = until_identity(endpoints, unit_user or "announcer")
            return replace(self, context="", endpoints=endpoints)
        if source := self._variable("endpoints"):
            click.echo(f'Warning: {source} overrides the endpoints of context "{name}"', err=True)
        changes: dict[str, Any] = {key.replace("-", "_"): value for key, value in context_settings.items()}
        endpoints = self.endpoints
        if "endpoints" not in given:
            origin = context_source(location(os.environ), name, given)
            endpoints = followed(split_endpoints(context_settings["endpoints"]), origin)
        changes.update(context=name, endpoints=endpoints)
        return replace(self, **changes)

    def _is_configured(self) -> bool:
        """Returns whether the user has chosen how to connect, which includes a file without a current context."""
        has_setting = not self.sources.keys().isdisjoint((*CONNECTION, "insecure_transport"))
        return has_setting or os.path.exists(location(os.environ))

    def _variable(self, name: str) -> str:
        """Returns the environment variable that gave a setting, or "" if none did."""
        source = self.sources.get(name, "")
        return "" if source.startswith("--") else source

    def connection_variables(self) -> list[str]:
        """Returns the environment variables that override the current context."""
        names = [name.upper() for name in ("context", *CONNECTION) if self._variable(name)]
        variables = (f"{prefix}_{name}" for name in names for prefix in ("KVCTL", "ETCDCTL"))
        return list(filter(os.environ.get, variables))

    def _warn_if_redirected(self, selected: str) -> None:
        """Warns if a variable sends the command to another cluster than the one that `kvctl context use` selected.
        `selected` is the context that applies, or "". The variable still wins, because scripts rely on it."""
        name = next((name for name in ("discovery_srv", "endpoints", "context") if name in self.sources), "")
        path = location(os.environ)
        if not self._variable(name) or not os.path.isfile(path):
            return
        with contextlib.suppress(ValueError):  # A command with its own endpoints does not need a valid file.
            file = contexts.load(path)
            if not file.current or file.current == selected:
                return
            context_endpoints = split_endpoints(file.contexts.get(file.current, {}).get("endpoints", ""))
            if name == "endpoints" and set(self.endpoints) <= set(context_endpoints):
                return
            value = ",".join(self.endpoints) if name == "endpoints" else getattr(self, name)
            click.echo(
                f'Warning: using {self.sources[name]}={value} instead of the current context "{file.current}"; '
                f"run `unset {' '.join(self.connection_variables())}` or `kvctl context use --none`",
                err=True,
            )

    def for_other_cluster(
        self,
        endpoints: tuple[str, ...],
        user_flag: str,
        *,
        cacert: str,
        cert: str,
        key: str,
        user: str,
        password: str = "",
    ) -> Settings:
        """Returns the settings for a command's second cluster, which must get none of the first one's credentials.
        The token is kept for endpoints that receive it anyway, as in a mirror between two prefixes of one cluster."""
        keeps_token = self.auth_jwt_token and not user and _targets(endpoints) <= _targets(self.endpoints)
        return replace(
            self,
            endpoints=endpoints,
            certs_dir="",
            cacert=cacert,
            cert=cert,
            key=key,
            user=user,
            user_flag=user_flag,
            password=password,
            auth_jwt_token=self.auth_jwt_token if keeps_token else "",
        )

    @property
    def keepalive(self) -> tuple[float, float]:
        """The seconds of silence before a ping, and the seconds within which the server must then respond."""
        return max(self.keepalive_time_s, MIN_KEEPALIVE_S), self.keepalive_timeout_s

    @property
    def prompts(self) -> bool:
        """Whether login() has to ask for the password."""
        return bool(self.user) and not (self.auth_jwt_token or self.password or ":" in self.user)

    def client(self, *, wait_for_endpoints: bool = False) -> aio.Client:
        """Returns a client that tries the endpoints in the given order. Without `wait_for_endpoints`, the client gives
        up if all endpoints refuse the connection."""
        name, password = self.login()
        return aio.Client(
            self.endpoints,
            user=name,
            password=password,
            timeout_s=self.command_timeout_s,
            dial_timeout_s=self.dial_timeout_s,
            keepalive_s=self.keepalive[0],
            keepalive_timeout_s=self.keepalive_timeout_s,
            wait_for_endpoints=wait_for_endpoints,
            shuffle=False,
            tls=self.tls(),
            token=self.auth_jwt_token,
            max_message_bytes=self.max_recv_bytes or MAX_MESSAGE_BYTES,
            max_request_bytes=self.max_request_bytes or MAX_MESSAGE_BYTES,
        )

    def login(self) -> tuple[str, str]:
        """Returns (name, password); both are "" if there is no --user or if a token is used instead. Prompts for a
        missing password, as etcdctl does. With --password, the whole value of --user is the name."""
        if not self.user or self.auth_jwt_token:
            return "", ""
        if self.password:
            return self.user, self.password
        name, _, password = self.user.partition(":")
        if self.prompts:
            if not sys.stdin.isatty():
                raise CommandFailed(
                    f"no password for user {name}: {self.user_flag} {name}:PASSWORD", BAD_ARGUMENTS
                )
            password = getpass.getpass("Password: ")
        return name, password

    def printer(self, *, table: bool = False, fields: bool = True, protobuf: bool = True) -> output.Printer:
        """Returns the printer for --write-out. The arguments say which formats the command supports. Raises
        CommandFailed for any other format, before the command does anything."""
        self.check_format()
        if not {"table": table, "fields": fields, "protobuf": protobuf}.get(self.write_out, True):
            raise CommandFailed(f"{self.write_out} not supported as output format", BAD_FEATURE)
        return output.printer(self.write_out, hex_strings=self.hex)

    def check_format(self) -> None:
        if self.write_out not in FORMATS:
            hint = f"the formats are {', '.join(FORMATS)}; try -w json"
            raise CommandFailed("unsupported output format", BAD_FEATURE, hint=hint)

    def tls(self) -> aio.Tls | None:
        """Returns the TLS settings, or None for no TLS. --certs-dir, --cacert, --cert, --key and
        --insecure-transport=false each enable TLS for endpoints without a scheme. Raises CommandFailed."""
        if self.certs_dir:
            if other := next((name for name in contexts.TLS_FILES if getattr(self, name)), None):
                raise bad_arguments(
                    f"--certs-dir cannot be combined with --{other}: remove one of the flags, or unset its "
                    f"variable (KVCTL_CERTS_DIR, KVCTL_{other.upper()} or ETCDCTL_{other.upper()})"
                )
            try:
                return from_directory(self.certs_dir, insecure_skip_verify=self.insecure_skip_tls_verify)
            except ValueError as error:
                raise CommandFailed(str(error)) from None
        wants_tls = self.cacert or self.cert or self.key or not self.insecure_transport
        if not wants_tls and not (self.insecure_skip_tls_verify and "https://" in ",".join(self.endpoints)):
            return None
        return aio.Tls(self.cacert, self.cert, self.key, self.insecure_skip_tls_verify)


def _targets(endpoints: Sequence[str]) -> set[str]:
    try:
        return {endpoint.target for endpoint in parse_endpoints(endpoints)}
    except ValueError as error:
        raise bad_arguments(str(error)) from None


def split_endpoints(text: str) -> tuple[str, ...]:
    return tuple(word.strip() for word in without_passwords(text).split(",") if word.strip())
