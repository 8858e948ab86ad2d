"""The certificates of a managed cluster that operators distribute themselves, such as those of applications.

The store records them, so that any member host can revoke them and a rotation knows whom it would strand.
"""

import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path

from cryptography import x509

from kvstore import client as aio
from kvstore.certs.authority import Authority, has_issued
from kvstore.certs.directory import Directory, Holder
from kvstore.certs.ledger import Ledger, Record
from kvstore.certs.revocation import is_revoked
from kvstore.hosts import pem, vault
from kvstore.hosts.records import ISSUED, Fleet, Issued, fingerprint

SHARED = ("clients/announcer", "clients/proxy", "clients/unit-backup", "clients/unit-router")
"""The certificates that all hosts had in common before the adoption."""
PUTS_PER_TXN = 128
"""The default of a member's --max-txn-ops."""


class ManagedDirectory(Directory):
    """A directory of certificates whose CA is in the store. `revoked` has the cluster's revocations."""

    def __init__(self, path: Path, fleet: Fleet, secret: str, revoked: Mapping[str, int]) -> None:
        super().__init__(path)
        self.fleet, self.secret, self.revoked = fleet, secret, revoked

    @property
    def has_ca(self) -> bool:
        return True

    def trusted(self) -> list[x509.Certificate]:
        return pem.certificates(self.fleet.managed().bundle)

    def authority(self) -> Authority:
        return vault.authority(self.fleet, self.secret)

    def holders(self) -> list[Holder]:
        """Returns the client directories, without those that a revocation or rotation on another host has ended.
        Members get their certificates by enrollment."""
        return [
            holder for holder in super().holders() if holder.kind == "client" and not self.has_ended(holder)
        ]

    def has_ended(self, holder: Holder) -> bool:
        if not holder.named():
            return False
        certificate = holder.certificate()
        return is_revoked(certificate, self.revoked) or not any(
            has_issued(ca, certificate) for ca in self.trusted()
        )

    def ledger(self) -> Ledger:
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        ledger = super().ledger()
        for label, entry in self.fleet.issued.items():
            record = ledger.records.setdefault(label, Record())
            record.latest = max(record.latest, entry.latest)
            record.key_replaced = max(record.key_replaced, entry.key_replaced)
        for label, record in ledger.records.items():
            record.revoked_until = max(record.revoked_until, self.revoked.get(label, 0))
        return ledger


async def publish(client: aio.Client, directory: Directory, holders: Iterable[Holder]) -> None:
    """Records the holders' certificates in the store. Raises CertsError, OSError and ClientError."""
    records, trusted, puts = directory.ledger().records, directory.trusted(), []
    for holder in filter(Holder.named, holders):
        certificate, record = holder.certificate(), records[holder.label]
        issuer = next(
            (fingerprint(pem.of_certificates(ca)) for ca in trusted if has_issued(ca, certificate)), ""
        )
        entry = Issued(
            record.latest, record.key_replaced, int(certificate.not_valid_after_utc.timestamp()), issuer
        )
        puts.append(aio.Op.put(ISSUED + holder.label, entry.encode()))
    for batch in itertools.batched(puts, PUTS_PER_TXN, strict=False):
        await client.txn([], batch)
