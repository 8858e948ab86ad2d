"""Finds the CA of a `kvctl up` host for `kvctl certs` and `kvctl host`, and rotates a CA that is in the store."""

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import click

from kvstore import client as aio
from kvstore.certs import files, undo
from kvstore.certs.authority import Authority, has_issued, new_key
from kvstore.certs.directory import Directory, Holder
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Settings
from kvstore.cli.run import with_client
from kvstore.hosts import issued, pem, rotation, store, users, vault
from kvstore.hosts.issued import ManagedDirectory
from kvstore.hosts.records import CLUSTER_KEY, Fleet, HostsError
from kvstore.services.certificates.secret import read_secret
from kvstore.shared.certs_layout import CA_CERT, CA_KEY
from kvstore.shared.path_checks import exists
from kvstore.up import layout
from kvstore.up.kinds import Managed, identify

POLL_S = 0.25
MEMBER_HOST_ONLY = "run this command as an administrator on a member host"


def up_directory(settings: Settings) -> Path | None:
    """Returns the directory of `kvctl up` with whose certificate the settings connect, if any. Going by the certificate
    keeps a command for another cluster away from this host's CA."""
    if not settings.certs_dir:
        return None
    parents = Path(os.path.abspath(os.path.expanduser(settings.certs_dir))).parents[1:3]
    return next(
        (
            path
            for path in parents
            if any(os.path.exists(path / name) for name in (layout.STATE, layout.LOCK))
        ),
        None,
    )


def is_managed(directory: Directory) -> bool:
    """Returns whether this is certs/ on a host whose CA is in the store."""
    path = directory.path.resolve()
    if path.name != layout.CERTS or not os.access(path.parent / layout.STATE, os.R_OK):
        return False
    return isinstance(identify(path.parent), Managed) and not exists(path / CA_KEY)


def cluster_secret(host_path: Path | None) -> str:
    """Returns the secret in a member host's directory. Raises CommandFailed."""
    if host_path is None:
        raise CommandFailed(f"cluster.secret is needed: {MEMBER_HOST_ONLY}, with the context of `kvctl up`")
    try:
        return read_secret(str(host_path / layout.CLUSTER_SECRET)).password
    except OSError as error:
        raise CommandFailed(f"{error.filename}: {error.strerror}: {MEMBER_HOST_ONLY}") from None
    except ValueError as error:
        raise CommandFailed(str(error)) from None


async def load_fleet(client: aio.Client) -> Fleet:
    """Returns the records of a managed cluster. Raises HostsError and ClientError."""
    try:
        fleet = await store.load(client)
    except aio.PermissionDenied:
        raise HostsError(f"permission denied: {MEMBER_HOST_ONLY}") from None
    fleet.managed()
    return fleet


def open_directory(path: Path) -> ManagedDirectory:
    """Returns a member host's certs/, with the CA from the store. Raises CommandFailed and HostsError."""
    secret = cluster_secret(path.resolve().parent)

    async def load(client: aio.Client) -> ManagedDirectory:
        return ManagedDirectory(path, await load_fleet(client), secret, await users.revoked(client))

    try:
        directory = with_client(click.get_current_context().obj, load)
    except CommandFailed as failure:
        from kvstore.up.agent.findings import ca_problem

        if problem := ca_problem(identify(path.resolve().parent)):
            raise CommandFailed(f"{failure.message}; {problem}") from None
        raise
    directory.authority()
    return directory


def publish(directory: ManagedDirectory, holders: Sequence[Holder]) -> None:
    """Gives newly issued certificates the present CAs, and records them in the store."""

    async def record(client: aio.Client) -> None:
        try:
            await issued.publish(client, directory, holders)
        except aio.OutcomeUnknown as error:
            undo.keep()  # The store must not list a certificate that no longer exists.
            labels = " ".join(holder.label for holder in holders)
            raise CommandFailed(
                f"the certificates were written, but the store may not have recorded them ({error.message}): run "
                f"`kvctl certs renew {labels}`"
            ) from None

    _write_trust(directory, holders)
    with_client(click.get_current_context().obj, record)


def _write_trust(directory: ManagedDirectory, holders: Sequence[Holder]) -> None:
    for holder in holders:
        files.write_certificates(holder.path / CA_CERT, directory.trusted())


def rotate(directory: ManagedDirectory, target: str, new_ca_valid_for: timedelta | None = None) -> None:
    """Lets the rotation advance to the stage `target`, and waits for all hosts. With `new_ca_valid_for`, it starts a
    rotation if none is in progress. Raises CommandFailed and HostsError."""

    async def run(client: aio.Client) -> None:
        while True:
            fleet = await load_fleet(client)
            if await store.commit(client, fleet, _changes(directory, fleet, target, new_ca_valid_for)):
                break
        directory.fleet = await _follow(client, target)

    with_client(click.get_current_context().obj, run)
    _write_trust(directory, directory.holders())


def outdated(directory: ManagedDirectory) -> list[Holder]:
    """Returns the unexpired client directories that another CA than the signing one has issued."""
    ca = directory.authority().certificate
    return [
        holder
        for holder in directory.holders()
        if not has_issued(ca, holder.certificate()) and not directory.has_lapsed(holder)
    ]


def _changes(
    directory: ManagedDirectory, fleet: Fleet, target: str, new_ca_valid_for: timedelta | None
) -> dict[str, bytes]:
    cluster = fleet.managed()
    if not cluster.next_signer and new_ca_valid_for is None:
        # The rotation continues after an interrupted `finish`, so a repeated command may find it complete.
        if target == rotation.FINISH and (
            rotation.has_finished(cluster) or _is_old_ca_trusted(directory, fleet)
        ):
            click.echo(
                "The last rotation has already reached this stage. This command does not start another one.",
                err=True,
            )
            return {}
        raise HostsError("no rotation is in progress: run `kvctl certs rotate-ca start` first")
    if target == rotation.FINISH and (labels := rotation.stranded(fleet, directory.revoked, time.time())):
        raise HostsError(
            f"these certificates would stop working, because no host renews them: {', '.join(labels)}. Revoke those "
            "that are unused with `kvctl certs revoke`. For the others, run `kvctl certs rotate-ca start`, `reissue` "
            "and `finish` on the host that has their directories, and copy the directories after each stage"
        )
    if cluster.next_signer or new_ca_valid_for is None:
        furthest = max(target, cluster.rotation_target, key=rotation.STAGES.index)
        return {CLUSTER_KEY: replace(cluster, rotation_target=furthest).encode()}
    authority = Authority.create(new_key(), new_ca_valid_for)
    cluster = rotation.started(cluster, pem.of_certificates(authority.certificate), target)
    return {CLUSTER_KEY: cluster.encode(), **vault.sealed_ca_key(directory.secret, authority)}


def _is_old_ca_trusted(directory: ManagedDirectory, fleet: Fleet) -> bool:
    """Returns whether a host or a local client directory trusts more CAs than the cluster does."""
    counts = [len(status.trusted) for status in fleet.statuses.values()]
    counts += [len(files.read_certificates(holder.path / CA_CERT)) for holder in directory.holders()]
    return max(counts, default=0) > len(fleet.managed().trusted)


async def _follow(client: aio.Client, target: str) -> Fleet:
    click.echo(
        "The rotation continues if you interrupt this command. Remove dead hosts with `kvctl host remove`.",
        err=True,
    )
    shown = ""
    while True:
        try:
            fleet = await load_fleet(client)
            obstacles = await store.rotation_obstacles(client, fleet, await users.revoked(client))
            stage, names = rotation.stage(fleet.managed()), rotation.waiting_for(fleet, obstacles)
            if not names and rotation.STAGES.index(stage) >= rotation.STAGES.index(target):
                return fleet
            text = f"Stage {stage}: waiting for {', '.join(names)}" if names else shown
        except aio.ClientError as error:
            if not error.elsewhere:
                raise
            text = f"Waiting for the cluster: {error.message}"
        if text != shown:
            click.echo(shown := text, err=True)
        await asyncio.sleep(POLL_S)
