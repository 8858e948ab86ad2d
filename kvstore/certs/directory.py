"""The operator's directory: the CA, members/NAME/ for each member, and clients/USER/ for each user.

Operations validate all their input before they write. They raise CertsError and OSError.
"""

import contextlib
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Literal

from cryptography import x509

from kvstore.certs import files, undo
from kvstore.certs.authority import CLOCK_SKEW, Authority, Identity, has_issued, issuers_of, label_of, new_key
from kvstore.certs.ledger import Ledger, Record, start_of
from kvstore.certs.names import CertsError
from kvstore.shared.certs_layout import CA_CERT, CA_KEY
from kvstore.shared.disk_sync import sync_directory
from kvstore.shared.path_checks import exists, is_dir

Kind = Literal["member", "client"]
KINDS: tuple[Kind, ...] = ("member", "client")


@dataclass(frozen=True)
class Holder:
    """The directory of a certificate holder, which is a member or a user."""

    kind: Kind
    path: Path

    @property
    def label(self) -> str:
        """The path within the operator's directory, such as members/n1."""
        return f"{self.kind}s/{self.path.name}"

    @property
    def certificate_path(self) -> Path:
        return self.path / f"{self.kind}.crt"

    @property
    def key_path(self) -> Path:
        return self.path / f"{self.kind}.key"

    def certificate(self) -> x509.Certificate:
        return files.read_certificates(self.certificate_path)[0]

    def named(self) -> str:
        """Returns the label of the holder that the certificate was issued to, or "" if the certificate is
        unreadable."""
        try:
            return label_of(self.certificate())
        except CertsError, OSError:
            return ""


class Directory:
    """The operator's directory at `path`, which need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @property
    def has_ca(self) -> bool:
        return exists(self.path / CA_CERT) or exists(self.path / CA_KEY)

    def holder(self, kind: Kind, name: str) -> Holder:
        return Holder(kind, self.path / f"{kind}s" / name)

    def holders(self) -> list[Holder]:
        """Returns all member directories, and then all client directories."""
        return [
            Holder(kind, path)
            for kind in KINDS
            for path in sorted(self.path.glob(f"{kind}s/[!.]*"))
            if is_dir(path)
        ]

    def has_ended(self, holder: Holder) -> bool:
        """Returns whether a change in the cluster has invalidated a certificate, so create() may replace it."""
        return False

    def find(self, names: Sequence[str]) -> list[Holder]:
        """Returns the directories with these names or labels."""
        self.trusted()
        holders, selected_holders = self.holders(), []
        for name in names:
            matches = [holder for holder in holders if name.rstrip("/") in (holder.label, holder.path.name)]
            if len(matches) != 1:
                labels = ", ".join(holder.label for holder in matches or holders) or "none"
                problem = "several certificates" if matches else "no certificate"
                raise CertsError(f'{self.path} has {problem} named "{name}"; choose from: {labels}')
            selected_holders += matches
        return list(dict.fromkeys(selected_holders))

    def trusted(self) -> list[x509.Certificate]:
        """Returns the CA certificates. There are two during a rotation."""
        if not self.has_ca:
            raise CertsError(
                f"{self.path} has no CA: pass the directory with --dir, or create a CA with `kvctl certs init` "
                "or `kvctl certs create-ca`"
            )
        return files.read_certificates(self.path / CA_CERT)

    def authority(self) -> Authority:
        """Returns the CA that signs new certificates."""
        trusted, path = self.trusted(), self.path / CA_KEY
        if not exists(path):
            raise CertsError(f"{path} does not exist: run this command on the directory that has the CA key")
        key = files.read_key(path)
        for certificate in trusted:
            if certificate.public_key() == key.public_key():
                return Authority(certificate, key, issuers_of(certificate, trusted))
        raise CertsError(f"{path} is not the key of {self.path / CA_CERT}: restore both from the same copy")

    def ledger(self) -> Ledger:
        """Returns the record of issued certificates. Certificates that earlier releases issued without
        recording them are added from the holders' directories."""
        ledger = Ledger(self.path)
        for holder in self.holders():
            ledger.records.setdefault(holder.label, Record())
            with contextlib.suppress(CertsError, OSError):
                ledger.note(holder.label, holder.certificate())
        return ledger

    def create_ca(self, valid_for: timedelta) -> Authority:
        """Creates the directory, if necessary, and a CA in it."""
        for parent in (self.path.resolve(), *self.path.resolve().parents):
            if any(exists(parent / f"{kind}.key") and exists(parent / CA_CERT) for kind in KINDS):
                raise CertsError(
                    f"{parent} is a member or client directory, which must not contain the CA key: "
                    "choose another --dir"
                )
        if self.has_ca:
            raise CertsError(
                f"{self.path} already has a CA: replace it with `kvctl certs rotate-ca`, or choose another --dir"
            )
        undo.make_directory(self.path)
        authority = Authority.create(new_key(), valid_for)
        files.write_key(self.path / CA_KEY, authority.key)
        files.write_certificates(self.path / CA_CERT, [authority.certificate])
        return authority

    def create(
        self,
        identities: Mapping[Holder, Identity],
        valid_for: timedelta,
        extra_files: Mapping[Holder, Mapping[str, str]] | None = None,
    ) -> None:
        """Creates member and client directories, each one atomically. `extra_files` maps a holder to
        additional files for its directory, as {file name: text}."""
        authority, trusted = self.authority(), self.trusted()
        for holder in identities:
            if exists(holder.path) and not self.has_ended(holder):
                raise CertsError(
                    f"{holder.path} already exists: renew its certificate with `kvctl certs renew`, "
                    "or delete the directory first"
                )
        ledger, new_credentials = self.ledger(), []
        for holder, identity in identities.items():
            key, start = new_key(), ledger.next_start(holder.label, has_new_key=True)
            is_server = holder.kind == "member"
            new_credentials.append(
                (holder, key, authority.issue(identity, key, valid_for, is_server=is_server, start=start))
            )
        ledger.save()
        for holder, key, certificate in new_credentials:
            undo.make_directory(holder.path.parent)
            draft = Holder(holder.kind, Path(tempfile.mkdtemp(prefix=".", dir=holder.path.parent)))
            try:
                files.write_key(draft.key_path, key)
                files.write_certificates(draft.certificate_path, [certificate, *authority.intermediates])
                files.write_certificates(draft.path / CA_CERT, trusted)
                for name, text in (extra_files or {}).get(holder, {}).items():
                    files.write(draft.path / name, text.encode())
                if self.has_ended(holder):
                    undo.delete_directory(holder.path)
                undo.install_directory(draft.path, holder.path)
            finally:
                shutil.rmtree(draft.path, ignore_errors=True)
            sync_directory(holder.path.parent)

    def identity(self, holder: Holder) -> Identity:
        """Returns the identity to renew. A certificate from an unknown CA is rejected, because signing it would grant
        whatever name it claims."""
        certificate = holder.certificate()
        if not any(has_issued(ca, certificate) for ca in self.trusted()):
            raise CertsError(
                f"{holder.certificate_path} was not issued by the CA in {self.path}: delete {holder.path} "
                f"and run `kvctl certs create-{holder.kind}`"
            )
        return Identity.of_certificate(certificate)

    def has_lapsed(self, holder: Holder) -> bool:
        """Returns whether the operator may have let a user's certificate expire on purpose, to end that
        user's access. The result is always False for members, for root, and for a certificate that expired
        together with its CA."""
        if holder.kind == "member" or holder.label == "clients/root" or self._expires_with_ca(holder):
            return False
        return holder.certificate().not_valid_after_utc <= datetime.now(UTC)

    def _expires_with_ca(self, holder: Holder) -> bool:
        expiry = holder.certificate().not_valid_after_utc
        return any(ca.not_valid_after_utc == expiry for ca in self.trusted())

    def _period(self, holder: Holder, longest: timedelta) -> timedelta:
        """Returns the validity period that a user's certificate was issued for, up to `longest`."""
        if holder.kind == "member" or self._expires_with_ca(holder):
            return longest
        certificate = holder.certificate()
        period = certificate.not_valid_after_utc - certificate.not_valid_before_utc - CLOCK_SKEW
        return min(longest, max(period, timedelta(seconds=1)))

    def renew(
        self,
        holders: Sequence[Holder],
        valid_for: timedelta,
        *,
        new_keys: bool = False,
        keeps_periods: bool = False,
        never_shortens: bool = False,
        authority: Authority | None = None,
    ) -> None:
        """Replaces certificates. Keys are kept by default: then only one file changes, so a process that starts during
        the renewal cannot read a mismatched pair. With `keeps_periods`, a user's new certificate is valid no longer
        than the old one was. With `never_shortens`, none expires before the old one, unless its CA does."""
        authority, new_credentials = authority or self.authority(), []
        ledger = self.ledger()
        for holder in holders:
            identity = self.identity(holder)
            if start_of(holder.certificate()) <= ledger.records[holder.label].revoked_until:
                raise CertsError(
                    f"{holder.path} is revoked: remove it with `kvctl certs revoke {holder.label}`"
                )
            key = new_key() if new_keys else files.read_key(holder.key_path)
            period = self._period(holder, valid_for) if keeps_periods else valid_for
            if never_shortens:
                period = max(period, holder.certificate().not_valid_after_utc - datetime.now(UTC))
            start, is_server = ledger.next_start(holder.label, has_new_key=new_keys), holder.kind == "member"
            new_credentials.append(
                (holder, key, authority.issue(identity, key, period, is_server=is_server, start=start))
            )
        ledger.save()
        for holder, key, certificate in new_credentials:
            if new_keys:
                files.write_key(holder.key_path, key, replace=True)
            files.write_certificates(holder.certificate_path, [certificate, *authority.intermediates])
