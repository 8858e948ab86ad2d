"""Compares the TLS state of the running members with each other and with the operator's directory."""

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from cryptography import x509

from kvstore.certs import listing
from kvstore.certs.authority import label_of
from kvstore.certs.directory import Directory
from kvstore.certs.revocation import is_revoked

REAPPLY = "kvctl certs revoke --reapply"


@dataclass(frozen=True)
class MemberState:
    """What one member reports. `certificates` and `trusted` are keyed by listener, "client" or "peer".
    `revocations` maps a label, such as clients/web, to the Unix time up to which its certificates are
    revoked."""

    name: str
    address: str
    has_started: bool = True
    error: str = ""  # why the member has not reported
    certificates: Mapping[str, Sequence[x509.Certificate]] = field(default_factory=dict)
    trusted: Mapping[str, frozenset[x509.Certificate]] = field(default_factory=dict)
    reload_error: str = ""
    revocations: Mapping[str, int] = field(default_factory=dict)

    @property
    def leaf_certificates(self) -> list[x509.Certificate]:
        """The member's certificates, without their chains."""
        return list(dict.fromkeys(chain[0] for chain in self.certificates.values() if chain))

    @property
    def cas(self) -> frozenset[x509.Certificate]:
        return frozenset().union(*self.trusted.values())

    def lacks(self, revocations: Mapping[str, int]) -> list[str]:
        """Returns the labels of the revocations that the member does not enforce."""
        return [label for label, until_s in revocations.items() if self.revocations.get(label, 0) < until_s]


def names(certificates: frozenset[x509.Certificate]) -> list[str]:
    return sorted(listing.short_name(certificate.subject) for certificate in certificates)


def findings(
    members: Sequence[MemberState], directory: Directory | None, now: datetime
) -> tuple[list[str], list[str]]:
    """Returns the problems and the warnings, each with its remedy."""
    revocations = directory.ledger().revocations() if directory else {}
    for member in members:
        revocations |= {
            label: member.revocations[label] for label in _labels_with_later_revocation(member, revocations)
        }
    problems, warnings = list[str](), list[str]()
    for member in members:
        messages = [member.error] if member.error else _disagreements(member, members, directory, revocations)
        problems += [f"{member.address}: {text}" for text in dict.fromkeys(messages)]
        in_use = {certificate for chain in member.certificates.values() for certificate in chain} | member.cas
        for certificate in sorted(in_use, key=lambda certificate: certificate.not_valid_after_utc):
            if (status := listing.validity(certificate, now)) != "ok":
                remedy = (
                    "run `kvctl certs renew`" if certificate in member.leaf_certificates else "rotate the CA"
                )
                text = (
                    f'{member.address}: certificate "{listing.short_name(certificate.subject)}": {status} '
                    f"(valid until {certificate.not_valid_after_utc:%Y-%m-%d}); {remedy}, and copy the directories"
                )
                (warnings if status == "expires soon" else problems).append(text)
    for holder in directory.holders() if directory else ():
        label = shlex.quote(holder.label)
        if not holder.named():
            problems.append(f"{holder.certificate_path} is unreadable: restore it, or revoke {label}")
        elif is_revoked(certificate := holder.certificate(), revocations):
            problems.append(f"{holder.path} is revoked: remove it with `kvctl certs revoke {label}`")
        elif holder.kind == "client" and (status := listing.validity(certificate, now)) != "ok":
            (warnings if status == "expires soon" else problems).append(
                f"{holder.path}: {status} (valid until {certificate.not_valid_after_utc:%Y-%m-%d}); "
                f"run `kvctl certs renew {label}` or `kvctl certs revoke {label}`"
            )
    return problems, warnings


def _labels_with_later_revocation(member: MemberState, revocations: Mapping[str, int]) -> list[str]:
    """Returns the labels for which the member has a later revocation than `revocations`."""
    return [label for label, until_s in member.revocations.items() if until_s > revocations.get(label, 0)]


def _disagreements(
    member: MemberState,
    members: Sequence[MemberState],
    directory: Directory | None,
    revocations: Mapping[str, int],
) -> Iterator[str]:
    """Yields each way in which a member differs from the operator's directory. If there is no directory, the
    member is compared with the majority of the members."""
    if not member.certificates:
        yield "the member does not use TLS: start it with --certs-dir"
        return
    label = label_of(member.leaf_certificates[0]) if member.leaf_certificates else ""
    holder = (
        next((candidate for candidate in directory.holders() if candidate.label == label), None)
        if directory
        else None
    )
    remedy = f"copy {holder.path} to that host" if holder else "update the files on that host"
    if member.reload_error:
        yield f"the member cannot use its changed files ({member.reload_error}): {remedy}"
    for side, trusted in member.trusted.items():
        if directory:
            expected, source = frozenset(directory.trusted()), f"{directory.path} has"
        else:
            counts = Counter(other.trusted[side] for other in members if side in other.trusted)
            expected, source = counts.most_common(1)[0][0], "other members trust"
        if trusted != expected:
            actual_names, expected_names = (", ".join(names(cas)) or "no CA" for cas in (trusted, expected))
            yield f"the member trusts {actual_names}, but {source} {expected_names}: {remedy}"
    if holder and holder.named() and member.leaf_certificates != [holder.certificate()]:
        yield f"the member does not use its latest certificate: {remedy}"
    if missing := member.lacks(revocations):
        yield f"the member accepts the revoked certificates of {', '.join(missing)}: run `{REAPPLY}`"
