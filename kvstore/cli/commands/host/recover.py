"""kvctl host recover: restarts a managed cluster from one host, after the loss of its quorum or of all its disks."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.certs.names import CertsError
from kvstore.cli.commands.backup import archive_options
from kvstore.cli.commands.backup.snapshot import LARGE_STATE_BYTES, run_restore
from kvstore.cli.commands.up import shared_settings
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import Command, flag, switch
from kvstore.cli.signals import interruptible
from kvstore.hosts.records import HostsError
from kvstore.services.certificates.secret import read_secret
from kvstore.shared.context_file import location
from kvstore.up import layout
from kvstore.up.directory import DEFAULT_PATH, HostDirectory
from kvstore.up.managed.address import require_own
from kvstore.up.managed.state import HostState

if TYPE_CHECKING:
    from kvstore.up.managed.recovery import Recovered

EXAMPLES = """\b
Examples:
  # The quorum is lost, but this host has its data:
  kvctl host recover

\b
  # All disks are lost:
  kvctl host recover --from backup.db --secret-file cluster.secret --address 10.0.0.1
  kvctl host recover --from s3://backup/kv --secret-file cluster.secret --address 10.0.0.1"""


@click.command("recover", cls=Command, epilog=EXAMPLES)
@flag("--from BACKUP", "Snapshot file or archive URL.  [default: this host's data]", "backup", default=None)
@flag("--secret-file FILE", "Copy of the cluster's secret.  [default: cluster.secret in --dir]")
@flag("--address HOST", "Address at which other hosts reach this one.  [default: its last address]")
@flag("--name NAME", "Name of a new host in the cluster.  [default: the host name]")
@flag(
    "--dir DIR",
    f"Directory of `kvctl up`.  [default: that of the kvctl.yaml in KVCTL_CONFIG, or {DEFAULT_PATH}]",
    "path",
)
@archive_options.target_flags
@flag(
    "--bump-revision N",
    "Increase the backup's revision by N.  [default: 1000000000]",
    type=click.IntRange(min=1),
)
@switch("--skip-hash-check", "Accept a snapshot with a wrong or missing checksum.")
def recover(backup: str | None, secret_file: str, address: str, name: str, path: str, **flags: Any) -> None:
    """Make this stopped host the only member of its cluster.

    Stop all member hosts first. Afterward, start this host, and add members with a new token. An archive is decrypted
    with the secret, unless you pass --archive-key-file, which takes "none" for an archive without encryption.
    """
    from kvstore.backup.staging.work_directory import work_directory
    from kvstore.up.managed import recovery

    _check_flags(backup, flags)
    address = shared_settings.checked_address(name, address)
    directory = HostDirectory(Path(os.path.abspath(path or _default_path())))
    try:
        with interruptible(), contextlib.ExitStack() as stack:
            stack.callback(os.close, _lock(directory))
            address = _checked_host(directory, address, has_backup=bool(backup))
            if not secret_file and not os.path.exists(
                secret_file := str(directory.path / layout.CLUSTER_SECRET)
            ):
                raise HostsError("this host has no cluster.secret: pass your copy with --secret-file")
            secret = read_secret(secret_file).password
            scratch = Path(stack.enter_context(work_directory(str(directory.path))))
            restored = _restore(backup, secret_file, scratch, flags) if backup else None
            click.echo("Checking the data, and making this host the only member", err=True)
            result = asyncio.run(recovery.recover(directory.files, secret, name, address, scratch, restored))
    except (CertsError, HostsError, ValueError) as error:
        raise CommandFailed(str(error)) from None
    except OSError as error:
        raise CommandFailed(f"{error.filename or directory.path}: {error.strerror or error}") from None
    _print_result(result, has_backup=bool(backup))


def _check_flags(backup: str | None, flags: dict[str, Any]) -> None:
    if backup == "":
        raise bad_arguments("--from is empty: expected a snapshot file or an archive URL")
    for name, value in flags.items():
        needs_archive = name in archive_options.TARGET_FLAGS
        if value and (backup is None or (needs_archive and "://" not in backup)):
            kind = "an archive URL" if needs_archive else "a backup"
            raise bad_arguments(f"--{name.replace('_', '-')} needs {kind} as --from")


def _default_path() -> str:
    directory, name = os.path.split(location(os.environ))
    return directory if name == layout.CONTEXT else DEFAULT_PATH


def _lock(directory: HostDirectory) -> int:
    try:
        return directory.lock()
    except CertsError:
        raise HostsError(
            f"`kvctl up` is running in {directory.path}: stop it first, as with `systemctl stop kvstore-up`"
        ) from None


def _checked_host(directory: HostDirectory, address: str, *, has_backup: bool) -> str:
    """Returns the host's address. Raises HostsError and CertsError if the host cannot be recovered."""
    state = directory.files.state()
    if state is None and directory.certs.path.exists():
        raise HostsError(
            f"{directory.path} has an installation that was never adopted: start it once with "
            "KVSTORE_FORCE_NEW_CLUSTER=true, or move the directory away to restore a backup"
        )
    if (
        state is None and has_backup
    ):  # Otherwise, a start after a failed recovery would found an empty cluster.
        directory.files.write_state(HostState(""))
    if not has_backup and not (state and state.member and directory.files.has_member_data):
        raise HostsError(
            f"{directory.path} has no member's data: use a member host, or pass a backup with --from"
        )
    if not (address := address or (state.address if state else "")):
        raise HostsError("this host is new to the cluster: pass its address with --address")
    require_own(address)
    return address


def _restore(backup: str, secret_file: str, scratch: Path, flags: dict[str, Any]) -> Path:
    """Restores the backup into a new data directory in `scratch`, and returns that directory. Raises CommandFailed."""
    if os.path.isdir(backup):
        raise bad_arguments(
            f"{backup} is a directory: name a snapshot in it, or an archive as file://{os.path.abspath(backup)}"
        )
    key_files, data = flags["archive_key_file"], scratch / layout.MEMBER_DATA
    flags["archive_key_file"] = () if key_files == ("none",) else (*key_files, secret_file)
    source = archive_options.target(backup, flags) if "://" in backup else backup
    # The enrollment replaces the name and the URL. The random token gives each recovery its own IDs.
    member = {
        "name": "default",
        "initial_cluster": "",
        "initial_advertise_peer_urls": "https://localhost:2380",
    }
    identity = {"initial_cluster_token": os.urandom(8).hex(), "new_cluster_id": True, "mark_compacted": True}
    restored = run_restore(source, {**flags, **member, **identity, "data_dir": str(data)})
    if restored.reached is not None:
        click.echo("\n".join(archive_options.describe(restored.reached)))
    if restored.state_bytes > LARGE_STATE_BYTES:
        click.echo(f"Set KVSTORE_QUOTA_BACKEND_BYTES={2 * restored.state_bytes} or more on the member hosts.")
    return data


def _print_result(result: Recovered, *, has_backup: bool) -> None:
    click.echo(
        f"{result.state.name} at {result.state.address} is now the only member, with {result.key_count} keys."
    )
    if result.old_data is not None:
        click.echo(f"Its earlier data is in {result.old_data}.")
    click.echo("Start `kvctl up` here, and add members with a token from `kvctl host token --member`.")
    if result.former_members:
        click.echo(
            f"These hosts no longer have a member: {', '.join(result.former_members)}. "
            "Run `kvctl host remove` for those that will not return."
        )
    if has_backup:
        click.echo("Repeat every removal and revocation that came after the backup.")
