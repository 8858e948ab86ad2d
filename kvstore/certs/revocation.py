"""Decides which certificates a revocation covers, and records it in the operator's directory."""

from collections.abc import Mapping, Sequence

from cryptography import x509

from kvstore.certs import undo
from kvstore.certs.authority import label_of
from kvstore.certs.directory import Directory
from kvstore.certs.ledger import Ledger, backdated_now, start_of
from kvstore.certs.names import CertsError


def is_revoked(certificate: x509.Certificate, revocations: Mapping[str, int]) -> bool:
    until_s = revocations.get(label_of(certificate))
    return until_s is not None and start_of(certificate) <= until_s


def plan(directory: Directory, names: Sequence[str], *, keeps_current: bool) -> dict[str, int]:
    """Returns the revocations for the named members and users, without changing anything. Each maps a label,
    such as clients/web, to a Unix time: certificates that start at or before that time are revoked. With
    `keeps_current`, only the certificates of earlier keys are revoked. Raises CertsError."""
    ledger, revocations = directory.ledger(), {}
    holder_by_label = {holder.label: holder for holder in directory.holders()}
    for name in names:
        label = _find(directory, ledger, name.rstrip("/"))
        record, holder = ledger.records[label], holder_by_label.get(label)
        if keeps_current:
            if holder is None:
                raise CertsError(f"{label} has no current certificate to keep: omit --keep-current")
            if not record.revoked_until + 1 < record.key_replaced <= start_of(holder.certificate()):
                raise CertsError(
                    f"{label} has no earlier key to revoke: run `kvctl certs renew {label} --new-key` first"
                )
            revocations[label] = record.key_replaced - 1
        elif holder is None and record.revoked_until >= record.latest:  # the command is being repeated
            revocations[label] = record.revoked_until
        else:
            revocations[label] = max(backdated_now(), record.latest)
    return revocations


def _find(directory: Directory, ledger: Ledger, name: str) -> str:
    """Returns the label for a name that the user typed. Raises CertsError."""
    matches = [label for label in ledger.records if name in (label, label.partition("/")[2])]
    if len(matches) > 1:
        raise CertsError(f'several certificates are named "{name}"; choose from: {", ".join(matches)}')
    if not matches:
        raise CertsError(
            f'{directory.path} has no record of a certificate named "{name}"; choose from: '
            f"{', '.join(ledger.records) or 'none'}. If an earlier release issued it and its directory is gone, "
            "create the certificate again and then revoke the name"
        )
    for holder in directory.holders():
        if holder.label == matches[0] and (actual_label := holder.named()) not in ("", holder.label):
            raise CertsError(
                f"{holder.path} holds a certificate of {actual_label}: rename the directory to match"
            )
    return matches[0]


def record(directory: Directory, revocations: Mapping[str, int], *, keeps_current: bool) -> None:
    """Records revocations, and removes the holders' directories so that nothing renews their keys."""
    ledger = directory.ledger()
    for label, until_s in revocations.items():
        ledger.records[label].revoked_until = max(until_s, ledger.records[label].revoked_until)
    ledger.save()
    for holder in directory.holders():
        if holder.label in revocations and not keeps_current:
            undo.delete_directory(holder.path)
