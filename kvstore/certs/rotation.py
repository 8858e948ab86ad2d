"""Replaces the CA in three stages, so that hosts which are one stage apart always accept each other.

The files alone record the stage, and an interrupted stage is completed by running it again. After each stage,
the files are as follows:

    start    ca.next.key exists, and ca.crt has both CAs
    reissue  the new key has become ca.key, and ca.crt has both CAs
    finish   ca.crt has only the new CA

If the CA is an intermediate CA, ca.crt also holds its issuers. They do not indicate a rotation.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Literal

from cryptography import x509

from kvstore.certs import files, undo
from kvstore.certs.authority import Authority, has_issued, new_key
from kvstore.certs.directory import Directory
from kvstore.certs.names import CertsError
from kvstore.shared.certs_layout import CA_CERT, CA_KEY
from kvstore.shared.disk_sync import sync_directory
from kvstore.shared.path_checks import exists

NEXT_KEY = "ca.next.key"


def next_stage(directory: Directory) -> Literal["start", "reissue", "finish"]:
    """Returns the stage to run next, which is "start" if no rotation is in progress."""
    if exists(directory.path / NEXT_KEY):
        return "reissue"
    authority = directory.authority()
    return "finish" if set(directory.trusted()) - {authority.certificate, *authority.issuers} else "start"


def start(directory: Directory, valid_for: timedelta) -> None:
    """Creates the new CA, and makes every directory trust both CAs."""
    directory.authority()
    stage = next_stage(directory)
    if stage == "finish":
        raise CertsError(
            "the previous rotation is not finished: run `kvctl certs rotate-ca finish` before starting another"
        )
    if stage == "start":
        files.write_key(directory.path / NEXT_KEY, new_key())
    trusted = directory.trusted()
    if _next_authority(directory) is None:
        trusted.append(Authority.create(files.read_key(directory.path / NEXT_KEY), valid_for).certificate)
        files.write_certificates(directory.path / CA_CERT, trusted)
    _distribute(directory, trusted)


def reissue(directory: Directory, valid_for: timedelta, *, keeps_periods: bool = False) -> None:
    """Gives every member and user a new key with a certificate from the new CA, and destroys the key of the
    old CA. The keys are replaced because a rotation is the remedy for a leak."""
    stage, holders = next_stage(directory), directory.holders()
    if stage == "start":
        raise CertsError("no rotation is in progress: run `kvctl certs rotate-ca start` first")
    authority = _next_authority(directory) if stage == "reissue" else directory.authority()
    if authority is None or any(
        authority.certificate not in files.read_certificates(holder.path / CA_CERT) for holder in holders
    ):
        raise CertsError(
            "not every directory trusts the new CA: run `kvctl certs rotate-ca start` again, and copy the directories"
        )
    outdated = [holder for holder in holders if not has_issued(authority.certificate, holder.certificate())]
    if lapsed := [holder.label for holder in outdated if directory.has_lapsed(holder)]:
        raise CertsError(
            f"reissuing would revive the expired certificates of {', '.join(lapsed)}: renew them by name, "
            "or remove them with `kvctl certs revoke` or by deleting their directories"
        )
    directory.renew(
        outdated,
        valid_for,
        new_keys=True,
        keeps_periods=keeps_periods,
        never_shortens=keeps_periods,
        authority=authority,
    )
    if stage == "reissue":
        (directory.path / NEXT_KEY).replace(directory.path / CA_KEY)
        undo.keep()  # The old CA's key is gone.
        sync_directory(directory.path)


def finish(directory: Directory) -> None:
    """Removes the old CA from every directory."""
    stage = next_stage(directory)
    if stage == "start":
        raise CertsError("no rotation is in progress: there is no old CA to remove")
    authority = directory.authority()
    new_ca = authority.certificate
    if stage == "reissue" or not all(
        has_issued(new_ca, holder.certificate()) for holder in directory.holders()
    ):
        raise CertsError(
            "certificates from the old CA are still in use: run `kvctl certs rotate-ca reissue` first, "
            "and copy the directories"
        )
    _distribute(directory, [new_ca, *authority.issuers])
    files.write_certificates(directory.path / CA_CERT, [new_ca, *authority.issuers])


def _next_authority(directory: Directory) -> Authority | None:
    """Returns the new CA, or None if `start` was interrupted before it wrote the certificate."""
    key = files.read_key(directory.path / NEXT_KEY)
    return next(
        (Authority(ca, key) for ca in directory.trusted() if ca.public_key() == key.public_key()), None
    )


def _distribute(directory: Directory, trusted: Sequence[x509.Certificate]) -> None:
    for holder in directory.holders():
        files.write_certificates(holder.path / CA_CERT, trusted)
