"""Looks up endpoints in DNS as etcd does, from SRV records.

_etcd-client-ssl._tcp.DOMAIN lists https endpoints, and _etcd-client._tcp.DOMAIN lists http endpoints. If `name` is
given, the records are _etcd-client-ssl-NAME._tcp.DOMAIN and so on. Members look for "server" instead of "client".
"""

from typing import Literal


class DomainEndpoint(str):
    """A URL from the SRV records of a domain. Because records can be spoofed, the server's certificate must be valid
    for the domain, not for the host that the record specifies."""

    domain: str


def secure(urls: list[str], domain: str) -> list[str]:
    """Returns the https URLs in a result of lookup() as DomainEndpoints."""
    endpoints = [DomainEndpoint(url) for url in urls if url.startswith("https:")]
    for endpoint in endpoints:
        endpoint.domain = domain
    return list(endpoints)


def lookup(
    domain: str, name: str = "", role: Literal["client", "server"] = "client"
) -> tuple[list[str], list[str]]:
    """Returns the URLs in order of priority, and an error message for each failed lookup. This function blocks."""
    try:
        from dns import exception, resolver
    except ModuleNotFoundError:
        raise ModuleNotFoundError(
            "looking up SRV records needs dnspython: install kvctl-client[dns]"
        ) from None

    urls: list[str] = []
    problems: list[str] = []
    suffix = f"-{name}" if name else ""
    for scheme, service in (("https", f"etcd-{role}-ssl"), ("http", f"etcd-{role}")):
        record = f"_{service}{suffix}._tcp.{domain}"
        try:
            answers = resolver.resolve(record, "SRV")
        except exception.DNSException as error:
            problems.append(f"{record}: {error}")
            continue
        for srv in sorted(answers, key=lambda answer: (answer.priority, -answer.weight, str(answer.target))):
            urls.append(f"{scheme}://{str(srv.target).removesuffix('.')}:{srv.port}")
    return urls, problems
