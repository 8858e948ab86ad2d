"""The subcommands of kvctl certs that issue certificates. certs_live.py adds those that ask every member."""

import contextlib
import functools
import shlex
from collections.abc import Callable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from kvstore.certs import listing, rotation, undo
from kvstore.certs.cluster import create_clients, create_cluster, create_members
from kvstore.certs.directory import Directory, Holder
from kvstore.certs.names import CertsError, check_users, parse_members
from kvstore.certs.settings import INSTALLED_AT, Ports, endpoints, membership
from kvstore.cli.commands import certs_managed as managed
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import CommandGroup, Settings, all_of
from kvstore.cli.run import write
from kvstore.hosts.issued import ManagedDirectory
from kvstore.hosts.records import HostsError
from kvstore.shared.durations import parse_duration
from kvstore.shared.path_checks import exists

VALIDITY, CA_VALIDITY = "365d", "3650d"
VALIDITY_MAX_S = 36_500 * 86_400
MEMBERS = "[NAME=]HOST[,HOST]..."
IS_MANAGED = "this cluster manages its hosts"
JOIN_ADVICE = "start the new host with `kvctl up --join-file` and a token from `kvctl host token --member`"
COPY_ADVICE = (
    "Copy the directories to their hosts. Running members and clients reload them without a restart."
)


def parse_validity(context: click.Context, parameter: click.Parameter, text: str) -> timedelta:
    """Converts the value of --valid-for. Raises click.BadParameter."""
    try:
        seconds = parse_duration(text)
    except ValueError:
        seconds = 0
    if not 1 <= seconds <= VALIDITY_MAX_S:
        raise click.BadParameter(f'"{text}": expected a duration from 1s to 36500d, such as 90d')
    return timedelta(seconds=seconds)


def _validity(name: str, default: str, subject: str) -> Callable[[Any], Any]:
    text = f"Validity period of {subject}."
    return click.option(
        name, default=default, show_default=True, metavar="DURATION", callback=parse_validity, help=text
    )


def _port(name: str, default: int, text: str) -> Callable[[Any], Any]:
    ports = click.IntRange(1, 65535)
    return click.option(name, default=default, show_default=True, type=ports, metavar="PORT", help=text)


port_options = all_of(
    _port("--client-port", 2379, "Port for clients."),
    _port("--peer-port", 2380, "Port for traffic between members."),
)
valid_for_option = _validity("--valid-for", VALIDITY, "member and client certificates")
ca_valid_for_option = _validity("--valid-for", CA_VALIDITY, "the CA")


def _default_directory(*, has_context: bool) -> Directory:
    """Returns ./certs if it has a CA, and otherwise the directory of the `kvctl up` that kvctl connects to, if any."""
    directory, settings = Directory(Path("certs")), click.get_current_context().obj
    with contextlib.suppress(PermissionError):
        if directory.has_ca:
            return directory
    # Commands on local files work even with an invalid configuration file.
    with contextlib.suppress(CommandFailed):
        if host_path := managed.up_directory(settings if has_context else settings.with_context()):
            return Directory(host_path / "certs")
    return directory


def in_directory(
    function: Callable[..., None], *, connects: bool = False, creates_ca: bool = False, if_managed: str = ""
) -> Callable[..., None]:
    """Adds --dir to a command, passes its value to `function` as a Directory, and converts the function's
    errors to CommandFailed. `connects` says that the command also connects to the cluster. On a managed host,
    the function gets a ManagedDirectory, or else the command fails with the advice `if_managed`."""

    @click.option(
        "--dir",
        "path",
        default="certs",
        show_default=True,
        metavar="DIR",
        help="Directory of the CA."
        + ("" if creates_ca else " If ./certs has no CA, that of `kvctl up` is used."),
    )
    @functools.wraps(function)
    def run(path: str, **flags: Any) -> None:
        context: click.Context | None = click.get_current_context()
        # --certs-dir is easily confused with --dir, and ignoring it would change the wrong directory.
        while context is not None and not connects:
            if context.get_parameter_source("certs_dir") is ParameterSource.COMMANDLINE:
                raise bad_arguments("--certs-dir is for connecting to a cluster: `kvctl certs` takes --dir")
            context = context.parent
        if not path:
            raise bad_arguments("--dir is empty: expected the directory of the CA")
        context, directory = click.get_current_context(), Directory(Path(path))
        try:
            if not creates_ca and context.get_parameter_source("path") in (None, ParameterSource.DEFAULT):
                directory = _default_directory(has_context=connects)
            if managed.is_managed(directory):
                if if_managed:
                    raise CertsError(f"{IS_MANAGED}: {if_managed}")
                context.obj = context.obj if connects else context.obj.with_context()
                directory = managed.open_directory(directory.path)
            function(directory, **flags)
        except (CertsError, HostsError) as error:
            raise CommandFailed(str(error)) from None
        except BrokenPipeError:
            raise
        except OSError as error:
            raise CommandFailed(f"{error.filename or path}: {error.strerror}") from None

    return run


in_directory_and_cluster = functools.partial(in_directory, connects=True)
_in_new_directory = functools.partial(
    in_directory, creates_ca=True, if_managed="choose another --dir for a new CA"
)


def all_or_nothing(function: Callable[..., None]) -> Callable[..., None]:
    """A decorator for a command that must leave the directory unchanged if it fails."""
    return undo.all_or_nothing(lambda text: click.echo(f"Warning: {text}", err=True))(function)


def has_default_validity() -> bool:
    return click.get_current_context().get_parameter_source("valid_for") is ParameterSource.DEFAULT


def _report(verb: str, directory: Directory, holders: Sequence[Holder]) -> None:
    """Reports new certificates to the user, and to the store if it has the CA."""
    ca_expiry = directory.authority().certificate.not_valid_after_utc
    expiries = {holder: holder.certificate().not_valid_after_utc for holder in holders}
    if isinstance(directory, ManagedDirectory):
        managed.publish(directory, holders)
    undo.keep()
    for holder, expiry in expiries.items():
        click.echo(f"{verb} {holder.path}, valid until {expiry:%Y-%m-%d}")
    if ca_expiry in expiries.values():
        click.echo(
            f"Warning: the CA expires on {ca_expiry:%Y-%m-%d}, and no certificate can be valid for longer; "
            "see `kvctl certs rotate-ca --help`",
            err=True,
        )


@click.group("certs", cls=CommandGroup)
def certs() -> None:
    """Create, renew and revoke TLS certificates for members and users.

    The directory of the CA has ca.crt, ca.key, members/NAME/ and clients/USER/. Pass one of these subdirectories as
    --certs-dir to a member or a client. Keep ca.key private: it can issue a certificate for any user. A managed
    cluster has its CA in the store instead, and these commands work on any of its member hosts.
    """


@certs.command("init", example="certs init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3")
@click.argument("members", nargs=-1, required=True, metavar=f"{MEMBERS} ...")
@valid_for_option
@_validity("--ca-valid-for", CA_VALIDITY, "the CA")
@port_options
@_in_new_directory
@all_or_nothing
def init(
    directory: Directory,
    members: Sequence[str],
    valid_for: timedelta,
    ca_valid_for: timedelta,
    client_port: int,
    peer_port: int,
) -> None:
    """Prepare a new cluster: a CA, certificates and settings for each member, and a certificate for root.

    Each argument is one member. Its URLs use the first HOST, and its certificate is valid for every HOST.
    """
    ports, parsed_members = Ports(client_port, peer_port), parse_members(members)
    _report("Created", directory, create_cluster(directory, parsed_members, ports, valid_for, ca_valid_for))
    urls = endpoints(ports, {member.name: ports.peer_url(member) for member in parsed_members})
    root_dir = shlex.quote(str(directory.holder("client", "root").path.absolute()))
    click.echo(
        f"\nKeep {directory.path / 'ca.key'} private. Copy each member's directory to {INSTALLED_AT} on its host,\n"
        "owned by the user kvstore, and start kvstore.service. Then enable authentication:\n\n"
        f"  export KVCTL_CERTS_DIR={root_dir} KVCTL_ENDPOINTS={shlex.quote(urls)}\n"
        "  kvctl user add root --no-password\n"
        "  kvctl auth enable"
    )


@certs.command("create-ca", example="certs create-ca --dir certs")
@ca_valid_for_option
@_in_new_directory
@all_or_nothing
def create_ca(directory: Directory, valid_for: timedelta) -> None:
    """Create only a certificate authority (CA)."""
    expiry = directory.create_ca(valid_for).certificate.not_valid_after_utc
    click.echo(f"Created a CA in {directory.path}, valid until {expiry:%Y-%m-%d}")


@certs.command("create-member", example="certs create-member n4=10.0.0.4,n4.example.com")
@click.argument("members", nargs=-1, required=True, metavar=f"{MEMBERS} ...")
@valid_for_option
@functools.partial(in_directory, if_managed=JOIN_ADVICE)
@all_or_nothing
def create_member(directory: Directory, members: Sequence[str], valid_for: timedelta) -> None:
    """Create a directory with a certificate for each member.

    After `kvctl certs init`, the directory also has the settings to join that cluster. `kvctl host add` runs this
    command and adds the member.
    """
    _report(
        "Created",
        directory,
        create_members(directory, parse_members(members), valid_for, membership(directory)),
    )


@certs.command("create-client", example="certs create-client alice web --valid-for 90d")
@click.argument("users", nargs=-1, required=True, metavar="USER...")
@valid_for_option
@in_directory
@all_or_nothing
def create_client(directory: Directory, users: Sequence[str], valid_for: timedelta) -> None:
    """Create a directory with a certificate for each user.

    Add the user to the cluster with `kvctl user add USER --no-password`.
    """
    check_users(users)
    _report("Created", directory, create_clients(directory, users, valid_for))


@certs.command("list", example="certs list -w table")
@in_directory
def list_(directory: Directory) -> None:
    """Print the kind, name, expiry, status, issuer and hosts of each certificate.

    --dir may also be a member or client directory. The exit status is 1 if a certificate has expired.
    """
    settings: Settings = click.get_current_context().obj
    printer = settings.printer(table=True, fields=False, protobuf=False)
    now = datetime.now(UTC)
    entries = listing.entries(directory, now)
    rows = [
        [entry.kind, entry.name, entry.expires, entry.status, entry.issuer, " ".join(entry.hosts)]
        for entry in entries
    ]
    columns = ("Kind", "Name", "Expires", "Status", "Issuer", "Hosts")
    write(printer.rows(columns, rows, [asdict(entry) for entry in entries]))
    if exists(directory.path / "ca.key") and (stage := rotation.next_stage(directory)) != "start":
        click.echo(
            f"A CA rotation is in progress; the next stage is `kvctl certs rotate-ca {stage}`", err=True
        )
    if expired := [f"{entry.kind} {entry.name}" for entry in entries if entry.has_expired(now)]:
        raise CommandFailed(f"expired: {', '.join(expired)}; see `kvctl certs renew --help`")


RENEW_EXAMPLES = """\b
Examples:
  kvctl certs renew                  # all members and users
  kvctl certs renew n1 clients/alice --new-key"""


@certs.command("renew", epilog=RENEW_EXAMPLES)
@click.argument("names", nargs=-1, metavar="[NAME]...")
@valid_for_option
@click.option("--new-key", is_flag=True, help="Also replace the private keys.")
@in_directory
@all_or_nothing
def renew(directory: Directory, names: Sequence[str], valid_for: timedelta, new_key: bool) -> None:
    """Replace the certificates of the named members and users, or of all.

    Without names, users whose certificates have expired are skipped, except root, and short-term certificates keep
    their period unless --valid-for is given. Only --valid-for can bring an expiry forward. The previous certificates
    stay valid: see `kvctl certs revoke`.
    """
    directory.authority()
    holders = directory.find(names) if names else directory.holders()
    for holder in [] if names else [candidate for candidate in holders if directory.has_lapsed(candidate)]:
        holders.remove(holder)
        remedy = f"kvctl certs renew {shlex.quote(holder.label)}"
        click.echo(f"Skipped {holder.path}, which has expired; to revive it, run `{remedy}`", err=True)
    if not holders:
        raise CommandFailed(f"{directory.path} has no member or client certificates to renew")
    directory.renew(
        holders,
        valid_for,
        new_keys=new_key,
        keeps_periods=not names and has_default_validity(),
        never_shortens=has_default_validity(),
    )
    _report("Renewed", directory, holders)
    click.echo(COPY_ADVICE)


@certs.group("rotate-ca", cls=CommandGroup, epilog="\b\nExample:\n  kvctl certs rotate-ca")
@click.pass_context
def rotate_ca(context: click.Context) -> None:
    """Replace the CA without downtime.

    On a member host of a managed cluster, this one command does everything, and names the hosts that it waits for.

    If you distribute certificates yourself, run the three stages: start, reissue, finish. After each stage, copy the
    directories to their members and clients, and confirm with `kvctl certs status`.
    """
    if context.invoked_subcommand is None:
        _rotate_in_one_step(path="certs")


@in_directory
def _rotate_in_one_step(directory: Directory) -> None:
    """Rotates the CA of a managed cluster and exits. For any other cluster, the group goes on to print its help."""
    if isinstance(directory, ManagedDirectory):
        managed.rotate(directory, "finish", timedelta(seconds=parse_duration(CA_VALIDITY)))
        click.echo("Every host has new keys and trusts only the new CA. Earlier join tokens no longer work.")
        click.get_current_context().exit()


@rotate_ca.command("start", example="certs rotate-ca start")
@ca_valid_for_option
@in_directory
@all_or_nothing
def start(directory: Directory, valid_for: timedelta) -> None:
    """Stage 1: create a new CA, and trust both CAs."""
    if isinstance(directory, ManagedDirectory):
        managed.rotate(directory, "start", valid_for)
    else:
        rotation.start(directory, valid_for)
    click.echo(f"Every directory in {directory.path} trusts the old and the new CA.\n{COPY_ADVICE}")
    click.echo("When all members and clients have their copy, run `kvctl certs rotate-ca reissue`.")


@rotate_ca.command("reissue", example="certs rotate-ca reissue")
@valid_for_option
@in_directory
@all_or_nothing
def reissue(directory: Directory, valid_for: timedelta) -> None:
    """Stage 2: issue new keys and certificates from the new CA, and delete the old CA's key."""
    is_default, holders = has_default_validity(), directory.holders()
    if isinstance(directory, ManagedDirectory):
        managed.rotate(directory, "reissue")
        directory.renew(
            managed.outdated(directory),
            valid_for,
            new_keys=True,
            keeps_periods=is_default,
            never_shortens=is_default,
        )
        holders = [holder for holder in holders if not directory.has_lapsed(holder)]
    else:
        rotation.reissue(directory, valid_for, keeps_periods=is_default)
    _report("Reissued", directory, holders)
    click.echo(
        f"{COPY_ADVICE}\nWhen all members and clients have their copy, run `kvctl certs rotate-ca finish`."
    )


@rotate_ca.command("finish", example="certs rotate-ca finish")
@in_directory
@all_or_nothing
def finish(directory: Directory) -> None:
    """Stage 3: stop trusting the old CA."""
    if isinstance(directory, ManagedDirectory):
        managed.rotate(directory, "finish")
    else:
        rotation.finish(directory)
    click.echo(f"Every directory in {directory.path} trusts only the new CA.\n{COPY_ADVICE}")
    click.echo(
        "A member without its copy still accepts the old certificates: confirm with `kvctl certs status`."
    )
