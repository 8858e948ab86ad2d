"""The record of what a CA has issued and revoked, which outlives the directories of the holders (members and
users).

Certificates are identified by their holder and the start of their validity, so a revocation also covers
certificates that were issued before this record existed. Invariant: the validity of a new certificate starts
later than that of any revoked certificate of its holder.
"""

import json
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from kvstore.certs import files
from kvstore.certs.authority import CLOCK_SKEW
from kvstore.certs.names import CertsError
from kvstore.shared.path_checks import exists

FILE = "issued.json"


@dataclass
class Record:
    """What is known about one holder. Each field is the start of a validity period in Unix time, or 0."""

    latest: int = 0  # the newest certificate
    key_replaced: int = 0  # the first certificate for the current key, if there was an earlier key
    revoked_until: int = 0  # the newest revoked certificate; all that start earlier are revoked too


def start_of(certificate: x509.Certificate) -> int:
    """Returns the start of a certificate's validity in Unix time."""
    return int(certificate.not_valid_before_utc.timestamp())


def backdated_now() -> int:
    """Returns the current Unix time minus CLOCK_SKEW, which is the usual start of a certificate that is issued now."""
    return int((datetime.now(UTC) - CLOCK_SKEW).timestamp())


class Ledger:
    """The records by label, such as clients/web. Raises CertsError and OSError."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        try:
            content = json.loads(self._path.read_bytes()) if exists(self._path) else {}
            self.records: dict[str, Record] = {
                label: Record(**{name: int(value) for name, value in fields.items()})
                for label, fields in content.items()
            }
        except ValueError, TypeError, AttributeError:
            raise CertsError(f"{self._path} is corrupt: restore the file from a copy") from None

    def note(self, label: str, certificate: x509.Certificate) -> None:
        """Records an existing certificate."""
        record = self.records.setdefault(label, Record())
        record.latest = max(record.latest, start_of(certificate))

    def next_start(self, label: str, *, has_new_key: bool) -> datetime:
        """Records a certificate that is about to be issued, and returns the start of its validity."""
        record, now = self.records.setdefault(label, Record()), datetime.now(UTC).timestamp()
        # A certificate that was dated in the future by a wrong clock must not delay its replacement.
        start = max(
            backdated_now(), record.revoked_until + 1, record.latest + 1 if record.latest < now else 0
        )
        if start > now + 1:
            raise CertsError(
                f"{label} is revoked up to a time in the future: check the clock, or use another name"
            )
        if has_new_key and record.latest:
            record.key_replaced = start
        record.latest = max(record.latest, start)
        return datetime.fromtimestamp(start, UTC)

    def revocations(self) -> dict[str, int]:
        """Maps each label to a Unix time. The holder's certificates that start at or before that time are
        revoked."""
        return {label: record.revoked_until for label, record in self.records.items() if record.revoked_until}

    def save(self) -> None:
        content = {label: asdict(record) for label, record in sorted(self.records.items())}
        files.write(self._path, json.dumps(content, indent=2).encode() + b"\n")
