"""The names in a certificate, and whether the settings accept it. Pure.

Certificates are dicts as SSLObject.getpeercert() returns them, empty if nothing was verified. The rules are those of
Go's crypto/x509, as etcd's flags assume: a subject's CN is never a host name.
"""

import ipaddress
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from kvstore.transport.tls.settings import TlsSettings

Certificate = Mapping[str, Any]
_MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split()


class CertificateIdentity(NamedTuple):
    """The holder of a certificate and the start of its validity, which identify it for `kvctl certs revoke`."""

    holder: str  # clients/USER, members/NAME or ""
    not_before_s: int

    def refusal(self, revocations: Mapping[str, int]) -> str:
        """Returns why the certificate is rejected, or "" if it is not revoked."""
        if self.holder in revocations and self.not_before_s <= revocations[self.holder]:
            return f'the certificate of "{self.holder}" has been revoked'
        return ""


def issued(certificate: Certificate) -> CertificateIdentity:
    """Returns the holder and the start of validity. A member's certificate has the member's name as its organizational
    unit (OU), and has no common name (CN)."""
    subject = {name: value for attributes in certificate.get("subject", ()) for name, value in attributes}
    if "commonName" in subject:
        holder = f"clients/{subject['commonName']}"
    elif "organizationalUnitName" in subject:
        holder = f"members/{subject['organizationalUnitName']}"
    else:
        return CertificateIdentity("", 0)
    # ssl.cert_time_to_seconds() would load three more modules.
    month, day, time, year, *_ = certificate["notBefore"].split()
    hour, minute, second = (int(float(part)) for part in time.split(":"))
    start = datetime(max(int(year), 1), _MONTHS.index(month) + 1, int(day), hour, minute, second, tzinfo=UTC)
    return CertificateIdentity(holder, int(start.timestamp()))


def common_name(certificate: Certificate) -> str:
    """Returns the subject's CN: the last one if there are several, or "" if there is none."""
    last_cn = ""
    for attributes in certificate.get("subject", ()):
        for name, value in attributes:
            if name == "commonName":
                last_cn = value
    return last_cn


def dns_names(certificate: Certificate) -> list[str]:
    return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]


def addresses(certificate: Certificate) -> list[str]:
    """Returns the IP addresses among the subject alternative names, in canonical form."""
    values = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "IP Address"]
    return [canonical(value.strip()) for value in values]


def canonical(address: str) -> str:
    """Returns an IP address in the form used for comparison. An IPv4-mapped IPv6 address becomes an IPv4 address, and a
    link-local address loses its interface suffix. Raises ValueError."""
    parsed = ipaddress.ip_address(address.partition("%")[0])
    return str(getattr(parsed, "ipv4_mapped", None) or parsed)


def matches_host(certificate: Certificate, host: str) -> bool:
    """Whether host, a name or an IP address, matches one of the certificate's alternative names."""
    host = host.removeprefix("[").removesuffix("]")
    try:
        return canonical(host) in addresses(certificate)
    except ValueError:
        return any(_matches(pattern, host) for pattern in dns_names(certificate))


def _matches(pattern: str, host: str) -> bool:
    """Returns whether `host` matches `pattern`. A wildcard matches exactly one label, the leftmost (RFC 6125)."""
    pattern, host = pattern.lower().rstrip("."), host.lower().rstrip(".")
    if not pattern or not host:
        return False
    if not pattern.startswith("*."):
        return pattern == host
    first, dot, rest = host.partition(".")
    return bool(first and dot) and rest == pattern[2:]


def refusal(settings: TlsSettings, certificate: Certificate) -> str:
    """Returns why the allowed CNs or host names reject this certificate, or "" if they accept it or none are set. As in
    etcd, these restrictions also apply to the members that this member dials, and only to verified certificates."""
    if settings.allowed_cns and common_name(certificate) not in settings.allowed_cns:
        why = f'its CN is "{common_name(certificate)}"'
    elif settings.allowed_hostnames and not any(
        matches_host(certificate, host) for host in settings.allowed_hostnames
    ):
        names = [*dns_names(certificate), *addresses(certificate)]
        why = f"it is for {', '.join(names) or 'no host'}"
    else:
        return ""
    return f"client certificate authentication failed: {why}"


def revocation(revoked: frozenset[int], serials: Iterable[int]) -> str:
    """Returns why a chain with these serial numbers is rejected, or "" if none of them is revoked."""
    for serial in serials:
        if serial in revoked:
            return f"transport: certificate serial {serial:x} revoked"
    return ""


def address_refusal(certificate: Certificate, address: str) -> str | None:
    """Returns why a certificate may not be used from `address`. Returns "" if the certificate may be used, and None if
    name_refusal() must decide.

    This is etcd's rule for incoming peer connections: the address must be one of the certificate's SANs, or belong to a
    DNS name among the SANs."""
    ips, names = addresses(certificate), dns_names(certificate)
    if not ips and not names:
        return ""
    if canonical(address) in ips:
        return ""
    if names:
        return None
    listed = ", ".join(ips)
    return f"x509: certificate is valid for {listed}, not {address}"


async def name_refusal(
    certificate: Certificate,
    address: str,
    *,
    names_of: Callable[[str], Any],
    addresses_of: Callable[[str], Any],
) -> str:
    """Completes address_refusal() with forward DNS lookups and then a reverse lookup. Returns the reason to reject the
    certificate, or "". `names_of(address)` and `addresses_of(name)` are awaited, and their errors count as no result.

    In addition to etcd's lookups, the first label of each name from the reverse lookup is resolved in the domain of
    each wildcard. In Kubernetes, the reverse lookup returns kvstore-0.members.default.svc.cluster.local, which
    *.members.default.svc should also cover."""
    address = canonical(address)

    async def has_address(host: str) -> bool:
        return address in map(canonical, await _lookup(addresses_of, host))

    patterns = [pattern.lower() for pattern in dns_names(certificate)]
    wildcards = [pattern[1:] for pattern in patterns if pattern.startswith("*.")]
    for pattern in patterns:
        if not pattern.startswith("*.") and await has_address(pattern):
            return ""
    names = [name.lower().removesuffix(".") for name in await _lookup(names_of, address)]
    if any(name in patterns or name.endswith(tuple(wildcards)) for name in names):
        return ""
    for host in {name.partition(".")[0] + domain: None for name in names for domain in wildcards}:
        if await has_address(host):
            return ""
    return f'tls: "{address}" does not match any of DNSNames [{" ".join(dns_names(certificate))}]'


async def _lookup(resolve: Callable[[str], Any], query: str) -> list[str]:
    try:
        return list(await resolve(query))
    except OSError, ValueError:  # the name is unknown or invalid
        return []
