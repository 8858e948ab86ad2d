"""The command line of kvctl up, which checks the configuration and then becomes the supervisor.

The supervisor's child processes are called *parts*: the member, the one-time setup, the announcer and the proxy.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from kvstore.certs.names import CertsError
from kvstore.certs.settings import Ports
from kvstore.cli.commands.certs import port_options
from kvstore.cli.commands.route import https
from kvstore.cli.commands.route.shared import listen_address
from kvstore.cli.commands.up import docker
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import CONNECTION, DURATIONS, Command, Settings, flag
from kvstore.cli.text import format_duration
from kvstore.shared.context_file import location
from kvstore.shared.system import listening
from kvstore.up import confinement, parts, ports, supervisor
from kvstore.up.decisions import MEMBER
from kvstore.up.directory import DEFAULT_PATH, GUIDE, USERS, HostDirectory
from kvstore.up.output import Log
from kvstore.up.plan import Program

EXAMPLES = f"""\b
Examples:
  kvctl up --acme-email admin@shop.example
  docker run -d -l kvstore.route=shop.example nginx

\b
  # Flags after -- are those of `kvctl route builtin`:
  kvctl up --acme-email admin@shop.example -- --status-listen 127.0.0.1:8001

\b
  # Plain HTTP, without root:
  kvctl up --dir ./up --listen 127.0.0.1:8080

Guide: {GUIDE}."""
_PROXY_OPTIONS = (
    "listen",
    "listen_https",
    "acme_email",
    "acme_directory",
    "acme_cacert",
    "tls_cert",
    "tls_key",
)


@click.command("up", cls=Command, epilog=EXAMPLES)
@https.certificate_options
@flag("--listen [HOST]:PORT", "Address for HTTP; can be repeated.  [default: :80]", multiple=True)
@flag(
    "--listen-https [HOST]:PORT",
    "Address for HTTPS; can be repeated.  [default: :443 with --acme-email or --tls-cert]",
    multiple=True,
)
@flag(
    "--dir DIR",
    "Directory for this host's certificates and data.",
    "path",
    default=DEFAULT_PATH,
    show_default=True,
)
@flag(
    "--engine URL",
    f"Docker engine: unix:///PATH, tcp://HOST:PORT or none.  [default: DOCKER_HOST, or {docker.SOCKET} if it exists]",
)
@port_options
@click.argument("proxy_flags", nargs=-1, metavar="[-- PROXY FLAGS]")
@click.pass_obj
def up(settings: Settings, /, path: str, proxy_flags: Sequence[str], **options: Any) -> None:
    """Run a member, the Docker announcer and the built-in proxy, and restart them if they fail.

    The first start creates a single-member cluster on 127.0.0.1, with mutual TLS and authentication; --client-port and
    --peer-port apply only then. If DIR/certs has been copied from another host, this host joins that cluster instead.
    With --endpoints or --context, no member runs.
    """
    if not path:
        raise bad_arguments("--dir is empty: expected a directory")
    flags, proxy_options = _proxy_flags(options, proxy_flags)
    addresses = _addresses(proxy_options)
    engine, connection = docker.find_engine(options["engine"]), _given_connection(settings)
    _export_client_flags(settings)
    directory = HostDirectory(Path(os.path.abspath(path)))
    try:
        lock = directory.lock()
        sockets = _listen(
            addresses, proxy_options["take_over"]
        )  # early, so that visitors can already connect
        if not connection:
            directory.create_cluster(Ports(options["client_port"], options["peer_port"]))
        awaits_docker = not (engine or options["engine"] or os.environ.get("DOCKER_HOST"))
        plan = _plan(directory, connection, f"unix://{docker.SOCKET}" if awaits_docker else engine, flags)
        log, proxy = Log(), plan[-1]
        if awaits_docker:
            plan[-2].awaited_path = docker.SOCKET
        proxy.environment |= listening.variables_for(sockets)
        proxy.sockets = [sock.fileno() for group in sockets.values() for sock in group]
        warning = confinement.confine(proxy, proxy_options["state_dir"] or str(directory.proxy_state))
        if plan[0].name != MEMBER:
            log.say("running without a member; connecting to an existing cluster")
        if not engine:
            log.say("running without Docker; announce services with `kvctl announce`")
        if directory.context_file.exists() and location(os.environ) != str(directory.context_file):
            log.say(f"to use kvctl with this cluster: export KVCTL_CONFIG={directory.context_file}")
        warnings = [warning] if warning else []
        supervisor.execute(plan, str(directory.path), lock, not directory.has_member_data, warnings)
    except CertsError as error:
        raise CommandFailed(str(error)) from None
    except OSError as error:
        remedy = "; run as root, or choose another --dir" if isinstance(error, PermissionError) else ""
        raise CommandFailed(f"{error.filename or path}: {error.strerror}{remedy}") from None


def _proxy_flags(options: Mapping[str, Any], extra_flags: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Returns the flags for `kvctl route builtin`, and their values. Raises click.UsageError and CommandFailed."""
    from kvstore.cli.commands.route.builtin import builtin

    has_certificates = https.authority_settings(options) is not None or bool(https.key_pairs(options))
    if not (has_certificates or options["listen"] or options["listen_https"]):
        raise click.UsageError(
            "pass --acme-email ADDRESS or --tls-cert FILE for HTTPS, or --listen :80 for plain HTTP"
        )
    values = {name: options[name] for name in _PROXY_OPTIONS}
    values["listen"] = values["listen"] or ":80"
    values["listen_https"] = values["listen_https"] or (":443" if has_certificates else "")
    flags = [
        f"--{name.replace('_', '-')}={item}"
        for name, value in values.items()
        for item in (value if isinstance(value, tuple) else [value])
        if item
    ]
    # Parsing rejects invalid flags before anything is changed.
    flags += extra_flags
    return flags, builtin.make_context("kvctl route builtin", [*flags]).params


def _addresses(proxy_options: Mapping[str, Any]) -> ports.Addresses:
    """Returns the hosts and ports of each of the proxy's flags. Raises click.BadParameter."""
    addresses = {
        name: [listen_address(f"--{name.replace('_', '-')}", text, "*") for text in proxy_options[name]]
        for name in ("listen", "listen_https")
    }
    if text := proxy_options["status_listen"]:
        addresses["status_listen"] = [listen_address("--status-listen", text, "0.0.0.0")]
    return addresses


def _listen(addresses: ports.Addresses, takes_over: bool) -> dict[str, list[socket.socket]]:
    """Opens the proxy's ports. Raises CommandFailed."""
    try:
        return ports.open_ports(addresses, takes_over)
    except OSError as error:
        remedies: dict[int | None, str] = {
            errno.EACCES: "run as root, or ",
            errno.EADDRINUSE: "stop the program that `ss -ltnp` shows on that port, or ",
        }
        raise CommandFailed(
            f"{error.filename}: {error.strerror}; {remedies.get(error.errno, '')}choose other addresses with --listen "
            "and --listen-https"
        ) from None


def _given_connection(settings: Settings) -> dict[str, str]:
    """Returns the connection settings if a flag or a variable names a cluster. The current context is ignored, because
    an earlier `kvctl up` may have written it for the local member. Raises CommandFailed."""
    if not settings.sources.keys() & {"endpoints", "context", "discovery_srv"}:
        if source := next((settings.sources[name] for name in CONNECTION if name in settings.sources), None):
            raise bad_arguments(f"{source} is for connecting to an existing cluster: also pass --endpoints")
        return {}
    settings = settings.with_context()
    settings.tls()
    values = {name: getattr(settings, name) for name in CONNECTION if name != "discovery_srv"}
    values["endpoints"] = ",".join(settings.endpoints)
    if settings.user:
        values["user"], values["password"] = settings.login()
    if not settings.insecure_transport:
        values["insecure_transport"] = "false"
    return {name: str(value) for name, value in values.items() if value}


def _export_client_flags(settings: Settings) -> None:
    """Passes --debug and the timeouts on to the child processes, which inherit this process's environment. The
    connection settings are removed from it, because each part gets its own."""
    for name in ("context", *CONNECTION):
        for prefix in ("KVCTL", "ETCDCTL"):
            os.environ.pop(f"{prefix}_{name.upper()}", None)
    for name in settings.sources.keys() & DURATIONS:
        os.environ[f"KVCTL_{name.upper()}"] = format_duration(getattr(settings, f"{name}_s"))
    if settings.debug:
        os.environ["KVCTL_DEBUG"] = "true"


def _plan(
    directory: HostDirectory, connection: dict[str, str], engine: str, flags: list[str]
) -> list[Program]:
    """Returns the child processes to run, and writes the context for kvctl. Raises CertsError and OSError."""
    plan = []
    if connection and directory.has_member_data:
        raise CertsError(
            f"{directory.path} has a member, which would not run with --endpoints or --context: remove the flag or "
            "unset its variable, or choose another --dir"
        )
    if not connection and (member := directory.own_member()) is not None:
        plan.append(parts.member(directory, member))
        if directory.setup_marker.exists():
            plan.append(parts.setup(directory))
    if directory.certs.path.exists() and connection.keys() <= {"endpoints"}:
        connections = {user: directory.connection(user, connection.get("endpoints", "")) for user in USERS}
        directory.write_context(connection.get("endpoints", ""))
    else:
        connections = dict.fromkeys(USERS, connection)
    if directory.certs.path.exists():
        # The proxies of all hosts share TLS private keys through the store, encrypted with a common secret. If this
        # proxy created its own secret, the others would be unable to decrypt the keys that it stores.
        flags = [f"--secret-file={directory.secret}", *flags]
    if engine:
        plan.append(parts.announcer(connections["announcer"], engine))
    return [*plan, parts.proxy(directory, connections["proxy"], flags)]
