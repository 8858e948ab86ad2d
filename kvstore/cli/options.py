"""The flags that all commands have in common, and the settings made from them.

From highest to lowest precedence, a setting comes from a flag, KVCTL_*, ETCDCTL_* or a context (a named set of
connection settings in the configuration file).
Importing the client takes most of kvctl's startup time, so this module imports the client only when a command needs it.
"""

from __future__ import annotations

import contextlib
import functools
import getpass
import os
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import click

from kvstore import client as aio
from kvstore.cli.failures import BAD_ARGUMENTS, BAD_FEATURE, CommandFailed, bad_arguments
from kvstore.cli.lazy import output
from kvstore.cli.platforms import is_among, require_platform
from kvstore.cli.text import parse_bool, parse_duration_s, parse_int
from kvstore.client import contexts
from kvstore.client.endpoints import Endpoint, parse_endpoints
from kvstore.client.rpc.sources import ENDPOINTS_FILE_VARIABLE, EndpointsFile, context_source, followed
from kvstore.shared import srv_records
from kvstore.shared.context_file import FIELDS, location
from kvstore.shared.durations import in_whole_units

Result = TypeVar("Result")
MIN_KEEPALIVE_S = 10.0  # as in Go clients; servers close connections that ping much more often
MAX_MESSAGE_BYTES = 2**31 - 1
SIZES = ("max_request_bytes", "max_recv_bytes")
DEFRAG_TIMEOUT_S = 3600.0
"""The default time to wait for a defragmentation or a physical compaction, which grows with the database."""
DURATIONS = ("command_timeout", "dial_timeout", "keepalive_time", "keepalive_timeout")
OFFLINE = (
    *("completion", "context", "help", "host recover", "options", "version"),
    *("certs init", "certs create-ca", "certs create-member", "certs create-client"),
    *("certs list", "certs renew", "certs rotate-ca"),
    *("snapshot status", "snapshot restore", "archive list", "archive verify", "route xds-bootstrap"),
)
"""The commands that contact no server, and therefore work even if the configuration file is invalid."""
CONNECTION = (
    *(key.replace("-", "_") for key in FIELDS),
    *("discovery_srv", "auth_jwt_token", "insecure_skip_tls_verify"),
)
"""The settings that select a cluster or an identity."""
FORMATS = ("simple", "json", "fields", "table", "protobuf")


class Parsed(click.ParamType):  # type: ignore[type-arg]  # generic only in newer releases of click
    """A click parameter type. `name` is its placeholder in the help. `parse` converts text or raises ValueError."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name, self._parse = name, parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _int64(text: str) -> int:
    """Parses a signed 64-bit integer written as in Go: 16, 0x10 or 020. Raises ValueError."""
    try:
        number = int(re.sub(r"^([+-]?)0(?=[\d_])", r"\g<1>0o", text), 0)
    except ValueError:
        raise ValueError(f"{text!r} is not a valid integer.") from None
    if not -(2**63) <= number < 2**63:
        raise ValueError(f"{text} is too large: it does not fit in 64 bits.")
    return number


def _moment_ms(text: str) -> int:
    from kvstore.cli.times import parse_time_ms

    return parse_time_ms(text, time.time_ns() // 10**6)


def _percent(text: str) -> float:
    """Parses a percentage from 0 to 100, with or without the % sign. Raises ValueError."""
    with contextlib.suppress(ValueError):
        if 0 <= (percent := float(text.removesuffix("%"))) <= 100:
            return percent
    raise ValueError(f"{text!r} is not a percentage from 0 to 100")


INT64, DURATION = Parsed("integer", _int64), Parsed("duration", parse_duration_s)
SECONDS = Parsed("seconds", lambda text: _int64(in_whole_units(text, "s")))
MOMENT, PERCENT = Parsed("time", _moment_ms), Parsed("percent", _percent)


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
    password: str = ""
    auth_jwt_token: str = ""
    max_request_bytes: int = 0  # 0: only the server's limit applies
    max_recv_bytes: int = 0
    sources: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The flag or environment variable that gave each setting, by parameter name."""

    @property
    def maintenance_timeout_s(self) -> float:
        """The seconds to wait for work on the whole database, for which the default command timeout is too short."""
        is_default = self.command_timeout_s == Settings().command_timeout_s
        return DEFRAG_TIMEOUT_S if is_default else self.command_timeout_s

    def given(self) -> dict[str, str]:
        """Returns the settings that came from a flag or an environment variable, limited to those that a context can
        store."""
        values = {**vars(self), "endpoints": ",".join(self.endpoints)}
        return {key: values[name] for key in FIELDS if (name := key.replace("-", "_")) in self.sources}

    def with_context(self) -> Settings:
        """Returns the settings with the missing values filled in from the selected or current context, if one applies.
        Raises CommandFailed."""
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
        try:
            name, context_settings = contexts.select(self.context, given, os.environ)
            has_cluster = (
                name or given.keys() & {"endpoints", *contexts.PATHS} or "KVCTL_CONFIG" in os.environ
            )
            if not has_cluster and (user := os.environ.get("_KVCTL_UNIT_IDENTITY")):
                from kvstore.cli.unit_identity import wait_for_identity  # Only systemd units need it.

                wait_for_identity(user)
                name, context_settings = contexts.select(self.context, given, os.environ)
        except ValueError as error:
            raise CommandFailed(str(error)) from None
        self._warn_if_redirected(name)
        if not name:
            return replace(self, context="")
        if source := self._variable("endpoints"):
            click.echo(f'Warning: {source} overrides the endpoints of context "{name}"', err=True)
        changes: dict[str, Any] = {key.replace("-", "_"): value for key, value in context_settings.items()}
        endpoints = self.endpoints
        if "endpoints" not in given:
            origin = context_source(location(os.environ), name, given)
            endpoints = followed(split_endpoints(context_settings["endpoints"]), origin)
        changes.update(context=name, endpoints=endpoints)
        return replace(self, **changes)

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

    def plain_endpoints(self) -> Sequence[Endpoint]:
        """Returns the endpoints if a plain TCP connection is enough to make a request, and otherwise an empty tuple."""
        secure = self.certs_dir or self.cacert or self.cert or self.key or not self.insecure_transport
        login = self.user or self.auth_jwt_token
        if secure or login or self.debug or self.max_request_bytes or self.max_recv_bytes:
            return ()
        with contextlib.suppress(ValueError):  # Client reports the invalid endpoint later
            endpoints = parse_endpoints(self.endpoints)
            if not any(endpoint.secure or endpoint.target.startswith("unix:") for endpoint in endpoints):
                return endpoints
        return ()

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
            keepalive_s=max(self.keepalive_time_s, MIN_KEEPALIVE_S),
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
        name, colon, password = self.user.partition(":")
        if not colon:
            if not sys.stdin.isatty():
                raise CommandFailed(
                    f"no password for user {name}: --user {name}:PASSWORD or --password", BAD_ARGUMENTS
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
            raise CommandFailed("unsupported output format", BAD_FEATURE)

    def tls(self) -> aio.Tls | None:
        """Returns the TLS settings, or None for no TLS. --certs-dir, --cacert, --cert, --key and
        --insecure-transport=false each enable TLS for endpoints without a scheme. Raises CommandFailed."""
        if self.certs_dir:
            from kvstore.client.tls import from_directory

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


def one_of(*words: str) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Returns the shell completion for a flag with a fixed set of values. The command itself checks the value."""
    return lambda context, parameter, incomplete: [word for word in words if word.startswith(incomplete)]


def described(spec: str, text: str, to: str = "", **more: Any) -> tuple[list[str], dict[str, Any]]:
    """Returns click's arguments for a flag. `spec` holds the flag's names and the placeholder for its value, as in "-w
    --write-out FORMAT". `to` is the parameter name. The default value is "" unless `more` overrides it."""
    names = [word for word in spec.split() if word.startswith("-")]
    metavar = spec.removeprefix(" ".join(names)).strip()
    if not more.keys() & {"default", "is_flag", "multiple", "required", "type"}:
        more["default"] = ""
    return [*names, *filter(None, [to])], {"help": text, "metavar": metavar or None, **more}


def flag(spec: str, text: str, to: str = "", **more: Any) -> Callable[[Any], Any]:
    """Returns a decorator that adds an option to a command. See described() for the parameters."""
    names, keywords = described(spec, text, to, **more)
    return click.option(*names, **keywords)


def switch(spec: str, text: str, to: str = "", **more: Any) -> Callable[[Any], Any]:
    """Returns a decorator that adds a flag without a value."""
    return flag(spec, text, to, is_flag=True, **more)


def all_of(*flags: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Combines several flag decorators into one."""
    return lambda command: functools.reduce(
        lambda decorated, decorator: decorator(decorated), reversed(flags), command
    )


def setting(spec: str, kind: Any, default: object, text: str, **more: Any) -> Callable[[Any], Any]:
    """Returns a decorator that adds a flag whose help shows its default."""
    return flag(spec, text, type=kind, default=default, show_default=True, **more)


def duration(name: str, default: str, text: str) -> Callable[[Any], Any]:
    return setting(name, DURATION, default, text)


def _flags() -> list[click.Option]:
    """Returns the common flags. They have no defaults, so that None means "not given"."""

    def common(spec: str, text: str, **more: Any) -> click.Option:
        names, keywords = described(spec, text, default=None, **more)
        return click.Option(names, **keywords)

    return [
        common(
            "--endpoints LIST",
            "Servers to use, as HOST:PORT, separated by commas.  [default: 127.0.0.1:2379]",
            multiple=True,
        ),
        common("--context NAME", "Take endpoints and credentials from this context; see kvctl context."),
        common("-d --discovery-srv DOMAIN", "Find the endpoints in the DNS SRV records of this domain."),
        common(
            "--discovery-srv-name NAME",
            "Service name in the SRV records: _etcd-client-NAME instead of _etcd-client.",
        ),
        common(
            "--insecure-discovery",
            "Trust the SRV records, including endpoints without TLS. =false: use only servers whose "
            "certificate is valid for the domain.  [default: true]",
            is_flag=True,
        ),
        common(
            "--command-timeout",
            "Time limit for a short command, and for waiting until the server has started.  [default: 5s]",
            type=DURATION,
        ),
        common("--dial-timeout", "Time limit for one attempt to connect.  [default: 2s]", type=DURATION),
        common(
            "--keepalive-time",
            "Ping the server after this much idle time; values below 10s are raised to 10s.  [default: 2s]",
            type=DURATION,
        ),
        common(
            "--keepalive-timeout",
            "Close the connection if a ping is not answered within this time.  [default: 6s]",
            type=DURATION,
        ),
        common(
            "--max-request-bytes BYTES",
            "Maximum size of a request; 0: only the server's limit applies.  [default: 0]",
            type=click.IntRange(min=0),
        ),
        common(
            "--max-recv-bytes BYTES",
            "Maximum size of a response; 0: no limit.  [default: 0]",
            type=click.IntRange(min=0),
        ),
        common(
            "-w --write-out FORMAT",
            "Output format: simple, json, fields, table or protobuf.  [default: simple]",
            shell_complete=one_of(*FORMATS),
        ),
        common("--hex", "Print keys and values as \\x.. escapes.", is_flag=True),
        common("--debug", "Print the settings, and details of any failure.", is_flag=True),
        common(
            "--certs-dir DIR",
            "Use TLS with ca.crt, client.crt and client.key in this directory, instead of --cacert, --cert and --key.",
        ),
        common("--cacert FILE", "Verify the server's certificate with this CA."),
        common("--cert FILE", "Client certificate."),
        common("--key FILE", "Private key of the client certificate."),
        common(
            "--insecure-skip-tls-verify",
            "Do not verify the server's certificate. For testing only.",
            is_flag=True,
        ),
        common(
            "--insecure-transport",
            "=false: use TLS for endpoints without http:// or https://.  [default: true]",
            is_flag=True,
        ),
        common("--user NAME[:PASSWORD]", "User name; prompts for the password if it is not given."),
        common("--password PASSWORD", "The user's password; --user is then the name alone, colons included."),
        common("--auth-jwt-token TOKEN", "Log in with this token instead of a user name and password."),
    ]


NAMES = tuple(option.name or "" for option in _flags())  # the parameter names of the common flags
SWITCHES = {option.name for option in _flags() if option.is_flag}


class _CommonFlags:
    """A mixin for click commands: adds the common flags, and accepts switches with a value, as Go does
    (--flag=true)."""

    params: list[click.Parameter]

    def add_flags(self, *, hidden: bool) -> None:
        flags = _flags()
        for flag in flags:
            flag.hidden = flag.hidden or hidden
        self.params = [*self.params, *flags]

    def parse_switches(self, arguments: Sequence[str]) -> tuple[list[str], dict[str, bool]]:
        """Returns the arguments without switches of the form --flag=false, and the values of those switches by name.
        click does not support that form. click also reads -w=json as -w with the value "=json", so such an argument is
        split in two. As in Go, the last occurrence of a switch wins."""
        options = [param for param in self.params if isinstance(param, click.Option)]
        by_spelling = {spelling: option for option in options for spelling in option.opts}
        remaining_arguments: list[str] = []
        values: dict[str, bool] = {}
        for position, argument in enumerate(arguments):
            if argument == "--":
                remaining_arguments += arguments[position:]
                break
            spelling, equals, value = argument.partition("=")
            option = by_spelling.get(spelling)
            name = option.name or "" if option else ""
            if option is None or not equals:
                values.pop(name, None)
                remaining_arguments.append(argument)
            elif option.is_flag:
                try:
                    values[name] = parse_bool(value)
                except ValueError as error:
                    raise click.BadParameter(f'"{value}" for "{spelling}": {error}') from None
            else:
                remaining_arguments += [argument] if spelling.startswith("--") else [spelling, value]
        return remaining_arguments, values

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            remaining_arguments, values = self.parse_switches(args)
            rest: list[str] = super().parse_args(ctx, remaining_arguments)  # type: ignore[misc]
        except click.UsageError as error:
            error.ctx = error.ctx or ctx  # so that the error can suggest the command's --help
            raise
        ctx.params.update({name: value for name, value in values.items() if name in ctx.params})
        merge_settings(ctx)
        return rest


def merge_settings(ctx: click.Context) -> None:
    """Moves the common flags from the command's parameters to its settings."""
    given = {name: ctx.params.pop(name, None) for name in NAMES}
    settings = ctx.obj if isinstance(ctx.obj, Settings) else Settings()
    changes: dict[str, Any] = {name: value for name, value in given.items() if value not in (None, ())}
    sources = {**settings.sources, **{name: "--" + name.replace("_", "-") for name in changes}}
    if "endpoints" in changes:
        changes["endpoints"] = split_endpoints(",".join(changes["endpoints"]))
    for name in DURATIONS:
        if name in changes:
            changes[name + "_s"] = changes.pop(name)
    ctx.obj = replace(settings, sources=sources, **changes)


def discover(domain: str, name: str, *, insecure: bool) -> tuple[str, ...]:
    """Returns the endpoints in the domain's SRV records. With `insecure`, the records are trusted and http endpoints
    are included. Without `insecure`, http endpoints are dropped, so the result may be empty. Raises CommandFailed."""
    endpoints, problems = srv_records.lookup(domain, name)
    if not endpoints:
        raise CommandFailed(f"no endpoint in DNS ({'; '.join(problems)})")
    for endpoint in endpoints:
        if not insecure and endpoint.startswith("http:"):
            click.echo(f'ignoring discovered insecure endpoint "{endpoint}"', err=True)
    return tuple(endpoints if insecure else srv_records.secure(endpoints, domain))


def command_name(ctx: click.Context) -> str:
    """Returns the full name of the running command without the leading kvctl, as in "lease grant"."""
    return f"{command_name(ctx.parent)} {ctx.command.name}".lstrip() if ctx.parent else ""


class Command(_CommonFlags, click.Command):
    """A command that also accepts the common flags. Its function gets them as Settings, through click.pass_obj.
    `example` is a command line for its help, without the leading kvctl."""

    def __init__(self, *arguments: Any, example: str = "", **keywords: Any) -> None:
        if example:
            keywords["epilog"] = f"\b\nExample:\n  kvctl {example}"
        super().__init__(*arguments, **keywords)
        self.add_flags(hidden=True)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            require_platform(command_name(ctx))
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        # `kvctl up` may be about to create the configuration file, so it selects a context itself.
        if isinstance(ctx.obj, Settings) and not is_among(command_name(ctx), (*OFFLINE, "up")):
            ctx.obj = ctx.obj.with_context()
        settings = ctx.obj
        if isinstance(settings, Settings) and settings.discovery_srv:
            discovered = discover(
                settings.discovery_srv, settings.discovery_srv_name, insecure=settings.insecure_discovery
            )
            ctx.obj = replace(settings, endpoints=discovered or settings.endpoints)
        return super().invoke(ctx)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(ctx, formatter)
        _write_common_flags_hint(formatter)


class CommandGroup(_CommonFlags, click.Group):
    """A group of commands that also accepts the common flags."""

    command_class = Command
    shows_flags = False
    other_names: Mapping[str, str] = {}

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **{"invoke_without_command": True, **keywords})
        self.add_flags(hidden=not self.shows_flags)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            matches = [name for name in self.list_commands(ctx) if name.startswith(args[0])]
            if len(matches) == 1:  # as in etcdctl, whose guide says `compact` for `compaction`
                return super().resolve_command(ctx, [matches[0], *args[1:]])
            import difflib

            similar_names = difflib.get_close_matches(args[0], self.list_commands(ctx), 1)
            suggestion = self.other_names.get(args[0]) or "".join(similar_names)
            hint = f"; did you mean {suggestion}?" if suggestion else ""
            raise click.UsageError(f'unknown command "{args[0]}" for "{ctx.command_path}"{hint}', ctx)
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        result = super().invoke(ctx)
        if ctx.invoked_subcommand is None:
            click.echo(ctx.get_help())
        return result

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands with the full first sentence of their help, which click would truncate."""
        commands = {name: self.get_command(ctx, name) for name in self.list_commands(ctx)}
        rows = [
            (name, command.get_short_help_str(limit=1000)) for name, command in commands.items() if command
        ]
        if rows:
            with formatter.section("Commands"):
                formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(ctx, formatter)
        _write_common_flags_hint(formatter)


def takes(metavar: str, count_error: str = "") -> Callable[[Callable[..., Result]], Callable[..., Result]]:
    """Returns a decorator for a command's function, which then receives Settings, one argument for each word of
    `metavar`, and the flags by name. `count_error` is the error message for the wrong number of arguments. If
    `count_error` is empty, the arguments are ignored."""

    def decorate(function: Callable[..., Result]) -> Callable[..., Result]:
        @click.argument("arguments", nargs=-1, metavar=metavar)
        @click.pass_obj
        @functools.wraps(function)
        def run_command(settings: Settings, /, arguments: tuple[str, ...], **flags: Any) -> Result:
            if not count_error:
                arguments = ()
            elif len(arguments) != len(metavar.split()):
                raise bad_arguments(count_error)
            return function(settings, *arguments, **flags)

        return run_command

    return decorate


def _write_common_flags_hint(formatter: click.HelpFormatter) -> None:
    formatter.write_paragraph()
    formatter.write_text("`kvctl options` lists the flags of all commands, such as --endpoints.")


def split_endpoints(text: str) -> tuple[str, ...]:
    return tuple(word.strip() for word in text.split(",") if word.strip())


def from_environment(environment: Mapping[str, str]) -> Settings:
    """Returns the settings from environment variables alone. Raises CommandFailed for an invalid value."""
    parsers: dict[str, Callable[[str], Any]] = {
        "endpoints": split_endpoints,
        **dict.fromkeys(DURATIONS, parse_duration_s),
        **dict.fromkeys(SIZES, lambda text: max(parse_int(text), 0)),
        **{name or "": parse_bool for name in SWITCHES},
    }
    changes: dict[str, Any] = {"sources": {}}
    for name in NAMES:
        variables = (f"KVCTL_{name.upper()}", f"ETCDCTL_{name.upper()}")
        if variable := next(filter(environment.get, variables), None):
            changes["sources"][name] = variable
            try:
                changes[name + "_s" * (name in DURATIONS)] = parsers.get(name, str)(environment[variable])
            except ValueError as error:
                raise CommandFailed(f"{variable}: {error}") from None
    if path := environment.get(ENDPOINTS_FILE_VARIABLE):
        file = EndpointsFile(path)
        try:
            changes["endpoints"] = split_endpoints(file.read()["endpoints"])
        except (OSError, ValueError) as error:
            if "endpoints" not in changes:
                raise CommandFailed(f"cannot read the endpoints in {path}: {error}") from None
        changes["endpoints"] = followed(changes["endpoints"], file)
        changes["sources"].setdefault("endpoints", ENDPOINTS_FILE_VARIABLE)
    return Settings(**changes)
