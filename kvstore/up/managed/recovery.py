"""Makes a stopped host the only member of its cluster, with its own data or with that of a backup.

Invariants: no data is deleted, a cluster is never recovered while one of its members is alive, and an interrupted
recovery can be repeated. Operations raise CertsError, HostsError and OSError.
"""

import asyncio
import ssl
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

from kvstore.certs.authority import Authority, new_key
from kvstore.hosts import founding, removal, store, users, vault
from kvstore.hosts.records import MEMBER, Fleet, Host, HostsError, label
from kvstore.hosts.registrar import Registrar, read_copy
from kvstore.shared.system.durable import move_into_place, write_file
from kvstore.transport.tls.verification import new_context
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed import enrollment, new_secrets, review
from kvstore.up.managed.founding import CA_VALIDITY
from kvstore.up.private_member import private_member

PROBE_S = 3.0
"""A former member that does not accept a connection within this many seconds counts as stopped."""
_NEW_SECRETS = b"--new-secrets"
"""The content of the recovery marker while the data may be encrypted with several secrets."""


@dataclass(frozen=True)
class Request:
    """What the operator has asked for. An empty name keeps the host's name."""

    secret: str
    name: str
    address: str
    replaces_ca: bool
    replaces_secrets: bool  # implies replaces_ca


@dataclass(frozen=True)
class Recovered:
    """The result of a recovery."""

    host: str  # how messages refer to the host
    key_count: int
    former_members: list[str]  # the names of the other hosts that had a member
    old_data: Path | None  # where the data that a backup has replaced is now
    to_review: Sequence[str] = ()  # what has survived a replacement of the secrets


async def recover(files: HostFiles, request: Request, scratch: Path, restored: Path | None) -> Recovered:
    """Recovers from the data directory `restored`, or from the host's own if that is None. `scratch` is a private
    directory. The caller holds the lock of the host's directory."""
    old, data = files.state(), files.path / layout.MEMBER_DATA
    copy = read_copy(files.path / layout.RECORDS_COPY)
    if restored is None:  # Starting the member cannot be undone, so the checks come first.
        if files.read(layout.RECOVERY_MARKER).encode() == _NEW_SECRETS and not request.replaces_secrets:
            raise HostsError(
                "a replacement of the secrets has not finished: repeat the command with --new-secrets"
            )
        if copy.cluster is not None:
            _checked_secret(copy, files, request)
        await _require_stopped(_member_hosts(copy), files.endpoints())
        write_file(files.path / layout.RECOVERY_MARKER, _NEW_SECRETS if request.replaces_secrets else b"")
    async with private_member(restored or data, scratch) as client:
        fleet = await store.load(client)
        if fleet.cluster is None:
            raise HostsError(
                "the data has no host records, because it is from before an adoption or they were deleted: choose "
                f"another backup, or replace {files.path} with a directory that has only certs/ as it was before the "
                "adoption, and repeat the command with only --from"
            )
        if old.id and old.cluster != fleet.cluster.uid:
            raise HostsError(
                f"{files.path} belongs to another cluster than the backup: move the directory away"
            )
        secret, to_review = _checked_secret(fleet, files, request), list[str]()
        member_hosts = [*_member_hosts(fleet), *_member_hosts(copy)]
        if restored is not None:
            await _require_stopped(member_hosts, files.endpoints())
        name = request.name or old.name
        if old.id not in fleet.hosts and (replaced := _predecessor(fleet, name, request.address)):
            name, member_hosts = replaced.name, [host for host in member_hosts if host.id != replaced.id]
            await users.revoke(client, [label("host", replaced.id)])
            # Otherwise the purge could remove the recovered member.
            await removal.demote(client, fleet, replaced)
            await removal.purge(client, replaced)
        if request.replaces_secrets:
            secret = await new_secrets.replace_all(
                client, files, secret, Authority.create(new_key(), CA_VALIDITY)
            )
            to_review = await review.lines(client)
        elif request.replaces_ca:
            await founding.replace_ca(client, secret, Authority.create(new_key(), CA_VALIDITY), {})
        if label("host", old.id) in await users.revoked(client):
            files.remove(layout.ID_KEY)  # A removed ID is refused forever, so this becomes a new host.
        applicant = enrollment.prepare(files, name=name, address=request.address, is_member=True)
        applicant = replace(applicant, has_member_data=True)
        # A backup does not know the recoveries that came after it, so the clock orders them.
        reply = await founding.start_generation(
            client, secret, applicant, max(int(time.time()), old.generation)
        )
        key_count = (await client.get("", prefix=True, count_only=True)).count
        await Registrar(client, secret, reply.host_id, files.path / layout.RECORDS_COPY).upkeep()
    # In this order, an interruption leaves a member that cannot start, instead of one that serves the wrong data.
    old_data = files.set_member_data_aside() if restored else None
    state = enrollment.install(files, reply, applicant)
    files.remove(layout.PENDING_JOIN)
    if restored is not None:
        move_into_place(str(restored), data)
    files.remove(layout.RECOVERY_MARKER)
    former = {host.name for host in member_hosts if host.id not in (state.id, old.id)}
    return Recovered(f"{state.name} at {state.address}", key_count, sorted(former), old_data, to_review)


def _predecessor(fleet: Fleet, name: str, address: str) -> Host | None:
    """Returns the member host that a host without a record replaces: the one with the name that --name or an earlier
    recovery has given it, or else the one with its address. An equal host name proves nothing, because machines from
    one image often share it."""
    found = [
        host for host in _member_hosts(fleet) if (host.name == name if name else host.address == address)
    ]
    return found[0] if len(found) == 1 else None


def _member_hosts(fleet: Fleet) -> list[Host]:
    return [host for host in fleet.hosts.values() if host.role == MEMBER]


def _checked_secret(fleet: Fleet, files: HostFiles, request: Request) -> str:
    """Returns the secret that decrypts the records. Raises HostsError if there is none, or if the CA is to stay
    although it is not valid now."""
    secret = request.secret
    if request.replaces_secrets:  # No other recovery may fall back to a secret that has leaked.
        secret = new_secrets.secret_of(fleet, files) or secret
    ca, now = vault.authority(fleet, secret).certificate, datetime.now(UTC)
    if not (request.replaces_ca or ca.not_valid_before_utc <= now < ca.not_valid_after_utc):
        raise HostsError(
            f"the cluster's CA is valid from {ca.not_valid_before_utc:%Y-%m-%d %H:%M} to "
            f"{ca.not_valid_after_utc:%Y-%m-%d %H:%M} UTC, but this host's clock shows {now:%Y-%m-%d %H:%M}: correct "
            "the clock, or replace the CA with --new-ca"
        )
    return secret


async def _require_stopped(hosts: Iterable[Host], endpoints: Iterable[str]) -> None:
    """Raises HostsError if a member is alive on one of the hosts or at one of the endpoints."""
    urls = sorted({*(host.client_url for host in hosts), *endpoints})
    outcomes = await asyncio.gather(*map(is_alive, urls))
    if running := [url for url, outcome in zip(urls, outcomes, strict=True) if outcome]:
        raise HostsError(
            f"members are still running at {', '.join(running)}. A cluster that has a leader needs no recovery. "
            "Otherwise, stop them all, and recover on the host with the highest term and index"
        )


async def is_alive(url: str) -> bool:
    """Returns whether a server may be serving at a URL. No certificate is presented or checked, because a member that
    rejects ours is alive too, and so is one that is paused. Only a tunnel that leads nowhere closes without a word."""
    parts, context = urlsplit(url), new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(parts.hostname, parts.port), PROBE_S)
    except OSError:
        return False
    try:
        await asyncio.wait_for(writer.start_tls(context), PROBE_S)
    except OSError as error:
        return not isinstance(error, ConnectionError)
    finally:
        writer.transport.abort()
    return True
