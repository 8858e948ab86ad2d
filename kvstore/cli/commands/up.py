"""The command line of kvctl up, which checks the flags and then becomes the supervisor (kvstore/up/)."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import click

from kvstore.cli.commands.route import https
from kvstore.cli.commands.route.shared import listen_address
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.host_failures import host_failures
from kvstore.cli.options import CONNECTION, DURATIONS, Command, Settings, flag, switch
from kvstore.cli.text import format_duration
from kvstore.hosts.records import Refused
from kvstore.member.archive.volumes import require_persistent, require_volume
from kvstore.shared.path_checks import exists
from kvstore.up import docker, layout, membership, ports, start, supervisor
from kvstore.up.directory import DEFAULT_PATH, HostDirectory
from kvstore.up.flags import archive_settings, checked_address, https_settings
from kvstore.up.kinds import Host, Unmanaged, identify
from kvstore.up.plan import Launch
lazy from kvstore.cli.commands.route.builtin import builtin

EXAMPLES = """\b
Examples:
  kvctl up --acme-email admin@shop.example
  docker run -d -l kvstore.route=shop.example nginx

\b
  # The first of several hosts, and each further one, with a token from `kvctl host token`:
  kvctl up --acme-email admin@shop.example --address 10.0.0.1
  kvctl up --join-file /etc/kvstore/join

\b
  # Flags after -- are those of `kvctl route builtin`:
  kvctl up --acme-email admin@shop.example -- --status-listen 127.0.0.1:8001

\b
  # Behind a load balancer that checks /ready, and notices a failure within 15 s:
  kvctl up --acme-email admin@shop.example -- --status-listen 10.0.0.1:2382 --stop-delay 15s

\b
  # Hourly snapshots on another disk:
  kvctl up --acme-email admin@shop.example --snapshot-dir /mnt/backup/kvstore

\b
  # Plain HTTP, without root:
  kvctl up --dir ./up --listen 127.0.0.1:8080

The member reads its settings from KVSTORE_* variables; `kvstore --help` lists them. During the first start, only its
warnings and errors are logged, unless KVSTORE_LOG_LEVEL or --debug is set."""
REFUSED = 78
"""The exit status after a failure to join that a restart would repeat (EX_CONFIG). The systemd unit then gives up."""
_PROXY_OPTIONS = ("listen", "listen_https", "tls_cert", "tls_key")
_PORT = click.IntRange(1, 65535)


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
    "Docker or Podman engine: unix:///PATH, tcp://HOST:PORT or none.  "
    f"[default: DOCKER_HOST, or {docker.SOCKET} if it exists, or else this user's Podman socket]",
)
@flag(
    "--address HOST",
    "Address at which other hosts reach this one. At the first start, it creates a cluster that hosts can join.  "
    "[default when joining: the address from which this host reaches the cluster]",
)
@flag("--join-file FILE", "Join the cluster of the token in this file.  [default: the token in KVCTL_JOIN]")
@flag("--name NAME", "Name of this host in the cluster.  [default: the host name]")
@switch("--no-proxy", "Run no proxy.")
@flag(
    "--archive URL",
    "Back up a new cluster continuously to file:///DIRECTORY or s3://BUCKET/PREFIX, encrypted with cluster.secret. "
    "Needs --address.",
)
@flag(
    "--snapshot-dir DIR",
    "Directory in which a member host saves a snapshot every hour.  [default: snapshots in --dir]",
    default=None,
)
@switch("--no-snapshots", "Save no hourly snapshots.")
@flag("--client-port PORT", "Port for clients.", type=_PORT, default=2379, show_default=True)
@flag("--peer-port PORT", "Port for traffic between members.", type=_PORT, default=2380, show_default=True)
@click.argument("proxy_flags", nargs=-1, metavar="[-- PROXY FLAGS]")
@click.pass_obj
def up(settings: Settings, /, path: str, proxy_flags: Sequence[str], **options: Any) -> None:
    """Run a member, the Docker announcer and the built-in proxy, and restart them if they fail.

    The first start creates a single-member cluster on 127.0.0.1 or --address, with mutual TLS and authentication;
    --client-port and --peer-port apply only to a new member. With a token, this host joins a cluster instead, and takes
    its ACME and archive settings from there. It also joins if DIR/certs has been copied from another host. With
    --endpoints or --context, no member runs.
    """
    if not path:
        raise bad_arguments("--dir is empty: expected a directory")
    with host_failures(path):
        require_volume(path)
        try:
            directory = HostDirectory(Path(os.path.abspath(path)))
            supervisor.execute(_prepare(settings, directory, proxy_flags, options))
        except Refused as error:
            raise CommandFailed(str(error), REFUSED) from None


def _prepare(
    settings: Settings, directory: HostDirectory, extra_flags: Sequence[str], options: Mapping[str, Any]
) -> Launch:
    """Validates all flags, and only then prepares the directory and the ports."""
    launch, host = Launch(str(directory.path)), identify(directory.path)
    directory.files.state()  # raises CertsError if a later release has written the directory
    request, given = _request(options, host), launch.given
    is_joined = not isinstance(host, Unmanaged) or bool(request.token)
    proxy_options = _configure_proxy(launch, options, extra_flags, is_joined)
    addresses = _addresses(proxy_options) if proxy_options else {}
    given.address, given.archive = request.address, archive_settings(options["archive"])
    is_first_start = isinstance(host, Unmanaged) and (not host.has_certs or exists(directory.setup_marker))
    if options["archive"] and not (is_joined or (request.address and is_first_start)):
        raise bad_arguments(
            "--archive needs --address at the first start; for an existing cluster, run `kvctl host adopt` and "
            "`kvctl host settings --archive URL`"
        )
    if is_first_start and not is_joined and (url := urlsplit(given.archive.get("url", ""))).scheme == "file":
        # A host that has sites starts anyway, and reports the archive's failure.
        require_persistent(unquote(url.path))
    os.environ[layout.SNAPSHOTS_VARIABLE] = _snapshot_directory(options, directory)
    launch.engine, given.connection = docker.find_engine(options["engine"]), _given_connection(settings)
    if given.connection and (is_joined or request.address or request.name or not proxy_options):
        raise bad_arguments(
            "--endpoints, --context and their variables cannot be combined with a join token, --address, --name, "
            "--no-proxy or the directory of a host that has joined"
        )
    _export_client_flags(settings)
    start.prepare(directory, launch, request, proxy_options, addresses)
    docker_url = f"unix://{docker.SOCKET}"
    if launch.engine != docker_url and not (options["engine"] or os.environ.get("DOCKER_HOST")):
        # Docker may only be late, so it takes precedence as soon as its socket appears.
        launch.engine, launch.awaited_path = docker_url, docker.SOCKET
    return launch


def _snapshot_directory(options: Mapping[str, Any], directory: HostDirectory) -> str:
    """Returns the directory of the hourly snapshots, or "" if they are off. Raises CommandFailed and OSError."""
    if (chosen := options["snapshot_dir"]) is None:
        return "" if options["no_snapshots"] else str(directory.path / layout.SNAPSHOTS)
    if not chosen or options["no_snapshots"]:
        raise bad_arguments("give either --snapshot-dir with a directory, or --no-snapshots")
    require_persistent(chosen)
    return os.path.abspath(str(chosen))


def _request(options: Mapping[str, Any], host: Host) -> membership.Request:
    source = click.get_current_context().get_parameter_source
    client_port, peer_port = (
        0 if source(name) is click.core.ParameterSource.DEFAULT else options[name]
        for name in ("client_port", "peer_port")
    )
    address = checked_address(options["name"], options["address"])
    token = membership.take_token(options["join_file"], host)
    return membership.Request(token, options["name"], address, client_port, peer_port)


def _configure_proxy(
    launch: Launch, options: Mapping[str, Any], extra_flags: Sequence[str], is_joined: bool
) -> dict[str, Any]:
    """Records the flags for `kvctl route builtin` in `launch`, and returns their values, or {} without a proxy. Raises
    click.UsageError and CommandFailed."""
    has_certificates = https.authority_settings(options) is not None or bool(https.key_pairs(options))
    launch.given.settings = https_settings(options)
    launch.given.acme_options = {name: options[name] for name in https.ACME_OPTIONS}
    if options["no_proxy"]:
        if extra_flags or any(options[name] for name in _PROXY_OPTIONS):
            raise click.UsageError("--no-proxy cannot be combined with the flags of the proxy")
        return {}
    if not (has_certificates or options["listen"] or options["listen_https"] or is_joined):
        raise click.UsageError(
            "pass --acme-email ADDRESS or --tls-cert FILE for HTTPS, --listen :80 for plain HTTP, or --no-proxy"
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
    launch.proxy_flags = [*flags, *extra_flags]
    parsed = builtin.make_context("kvctl route builtin", [*launch.proxy_flags]).params
    launch.has_https_flag, launch.hold_s = bool(parsed["listen_https"]), parsed["hold"]
    launch.has_stop_delay = parsed["stop_delay"] > 0
    return parsed


def _addresses(proxy_options: Mapping[str, Any]) -> ports.Addresses:
    """Returns the hosts and ports of each of the proxy's flags. Raises click.BadParameter."""
    addresses = {
        name: [listen_address(f"--{name.replace('_', '-')}", text, "*") for text in proxy_options[name]]
        for name in ("listen", "listen_https")
    }
    if text := proxy_options["status_listen"]:
        addresses["status_listen"] = [listen_address("--status-listen", text, "0.0.0.0")]
    return addresses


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
