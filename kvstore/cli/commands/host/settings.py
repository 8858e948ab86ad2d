"""kvctl host settings: shows and changes the settings that all hosts of a managed cluster follow."""

import asyncio
import contextlib
import json
import os
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

import click

from kvstore import client as aio
from kvstore.cli.commands.host.adopt import own_directory
from kvstore.cli.commands.route import https
from kvstore.cli.commands.services.options import output_format
from kvstore.cli.commands.status.command import directory_option
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import Command, Settings, flag
from kvstore.shared.durations import parse_duration
from kvstore.shared.path_checks import exists
from kvstore.up import status
from kvstore.up.decisions import MEMBER
from kvstore.up.files import HostFiles
from kvstore.up.flags import RETENTION, archive_location, read_certificates, read_keys
from kvstore.up.managed.settings import EAB_KEY, NONE, with_sealed_key
lazy from kvstore.hosts import store, vault
lazy from kvstore.member.archive.storage_check import storage_problem
lazy from kvstore.member.settings.values import redacted


@click.command("settings", cls=Command, example="host settings --archive s3://backups/kvstore")
@flag(
    "--acme-email ADDRESS",
    "Obtain certificates with this contact address, and accept the CA's terms of service.",
)
@flag("--acme-directory URL", "Directory of the ACME CA; none: Let's Encrypt.")
@flag("--acme-cacert FILE", "Verify the ACME server with this CA certificate; none: the public roots.")
@flag(
    "--acme-eab-kid ID",
    "Key ID for external account binding; none: no binding. A change of the CA removes it.",
)
@flag("--acme-eab-key-file FILE", "File with the HMAC key for --acme-eab-kid. The key is stored encrypted.")
@flag(
    "--archive URL",
    "Back up continuously to file:///DIRECTORY or s3://BUCKET/PREFIX. The credentials, region and endpoint in this "
    "command's AWS_* variables are stored with the URL.",
)
@flag(
    "--archive-key-file FILE",
    "Encrypt the archive with these keys instead of cluster.secret; none: no encryption.",
)
@flag(
    "--archive-retention DURATION", "How far back the archive can be restored; 0: keep everything; none: 30d."
)
@directory_option
@click.pass_obj
def settings(connection: Settings, /, path: str, **options: Any) -> None:
    """Show or change the ACME and archive settings of all hosts. Run this on a member host.

    The value `none` removes a setting. New ACME settings restart the proxies, whose ports stay open. A new archive is
    tried from this host first, and its settings restart the members, one at a time.
    """
    form = output_format(connection)
    with own_directory(connection, path) as directory:
        if not exists(directory.files.identity("admin")):
            raise CommandFailed(
                "this is not a member host of a managed cluster: use one, or run `kvctl host adopt`"
            )
        shown = asyncio.run(_apply(directory.files, options, connection.command_timeout_s))
    click.echo(
        json.dumps(shown) if form == "json" else "\n".join(f"{name}: {text}" for name, text in shown.items())
    )


async def _apply(files: HostFiles, options: Mapping[str, str], timeout_s: float) -> dict[str, str]:
    """Validates all changes, stores them, and returns the settings without their secrets."""
    async with aio.Client(
        files.endpoints(), certs_dir=files.identity("admin"), timeout_s=timeout_s
    ) as client:
        (fleet := await store.load(client)).managed()
        old_archive = vault.archive(fleet, files.secret())
        changes, archive = _acme_changes(fleet.settings, options), _new_archive(old_archive, options)
        if archive and options["archive"]:
            await asyncio.to_thread(_try_storage, files, archive)
        if changes:
            changes = with_sealed_key(changes, vault.proxy_secret(fleet, files.secret()))
            await store.write_settings(client, changes)
        if archive != old_archive:
            await vault.write_archive(client, files.secret(), archive)
    acme = fleet.settings | changes
    shown = {
        "acme-email": acme.get("acme_email"),
        "acme-directory": acme.get("acme_directory"),
        "acme-cacert": acme.get("acme_cacert") and "stored",
        "acme-eab-kid": acme.get("acme_eab_kid"),
        "archive": redacted(archive.get("url", "")),
    }
    if archive.get("url"):
        shown["archive-key-file"] = {"": "cluster.secret", NONE: NONE}.get(archive.get("key", ""), "stored")
        shown["archive-retention"] = archive.get(RETENTION, "30d")
    return {name: text or NONE for name, text in shown.items()}


def _try_storage(files: HostFiles, archive: Mapping[str, str]) -> None:
    """Raises CommandFailed unless this host can write to the archive."""
    inherited = dict(os.environ)
    with contextlib.suppress(OSError, KeyError):  # Credentials can also be in the environment of `kvctl up`.
        inherited = status.query(str(files.path))["flags"]["variables"]
    if problem := storage_problem(archive["url"], {**inherited, **archive}):
        raise CommandFailed(f"the archive does not work, so no setting was changed: {problem}")
    if archive["url"].startswith("file:"):
        _warn_about_directory(files, unquote(urlsplit(archive["url"]).path))


def _warn_about_directory(files: HostFiles, path: str) -> None:
    """Prints what the operator must still do. The setting is accepted, because the units can be changed afterward."""
    if os.stat(path).st_dev == os.stat("/").st_dev:
        click.echo(f"Warning: {path} is on the root file system; is the backup volume mounted?", err=True)
    with contextlib.suppress(OSError, KeyError):
        member_root = f"/proc/{status.part_of(status.query(str(files.path)), MEMBER)['pid']}/root"
        if os.path.exists(member_root) and not os.access(member_root + os.path.realpath(path), os.W_OK):
            click.echo(
                f"Warning: nothing is backed up yet, because the member cannot write to {path}. The current unit "
                "kvstore-up can write outside /boot, /etc, /home, /root, /tmp, /usr and /var/tmp.",
                err=True,
            )


def _acme_changes(old: Mapping[str, str], options: Mapping[str, str]) -> dict[str, str]:
    names = https.ACME_OPTIONS
    changes = dict.fromkeys(names, "") if options["acme_email"] == NONE else {}
    changes |= {name: "" if options[name] == NONE else options[name] for name in names if options[name]}
    if changes:
        kept = {name: old.get(name, "") for name in ("acme_email", "acme_directory")}
        https.authority_settings(dict.fromkeys(names, "") | kept | changes)
    # A binding is valid only at the CA that has issued its key.
    is_other_ca = changes.get("acme_directory") not in (None, old.get("acme_directory"))
    if is_other_ca or changes.keys() & {"acme_eab_kid", "acme_eab_key_file"}:
        key_file = changes.pop("acme_eab_key_file", "")
        changes = {"acme_eab_kid": "", **changes, EAB_KEY: key_file and https.read_eab_key(key_file)}
    if path := changes.get("acme_cacert"):
        changes["acme_cacert"] = read_certificates(path)
    return changes


def _new_archive(old: Mapping[str, str], options: Mapping[str, str]) -> dict[str, str]:
    url, key_file, retention = options["archive"], options["archive_key_file"], options["archive_retention"]
    if url == NONE or not (url or old.get("url")):
        if key_file or retention:
            raise bad_arguments(
                "--archive-key-file and --archive-retention need an archive: pass --archive URL"
            )
        return {} if url == NONE else dict(old)
    archive = dict(old)
    if url:
        location = archive_location(url)
        # Without new credentials, the old ones stay.
        if location.keys() != {"url"} or not url.startswith("s3:"):
            archive = {name: value for name, value in old.items() if not name.startswith("AWS_")}
        archive |= location
    if key_file:
        archive["key"] = NONE if key_file == NONE else read_keys(key_file)
        if archive["url"] == old.get("url") and (old_keys := old.get("key", "")) != NONE:
            if key_file == NONE:
                raise bad_arguments(
                    "an encrypted archive cannot continue without a key: also pass another --archive"
                )
            # A member can append only to a history that it can read.
            archive["key"] = "\n".join(dict.fromkeys([*archive["key"].split(), *old_keys.split()]))
    if retention == NONE:
        archive.pop(RETENTION, None)
    elif retention:
        try:
            parse_duration(retention)
        except ValueError as error:
            raise bad_arguments(f'invalid --archive-retention "{retention}": {error}') from None
        archive[RETENTION] = retention
    return archive
