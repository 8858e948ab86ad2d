"""Discovers endpoints in a domain's DNS SRV records."""

from kvstore.client.errors import Unreachable
from kvstore.shared import srv_records


def srv_endpoints(domain: str, name: str = "", *, insecure: bool = True) -> list[str]:
    """Returns the endpoints in a domain's SRV records, ordered by priority, like `etcdctl --discovery-srv`.

        client = Client(srv_endpoints("example.com"))

    The records are `_etcd-client-ssl._tcp.DOMAIN` for HTTPS and `_etcd-client._tcp.DOMAIN` for HTTP. With a `name`,
    they begin with `_etcd-client-ssl-NAME` and `_etcd-client-NAME`. `insecure=False` protects against spoofed records:
    it omits HTTP endpoints, and requires the servers' certificates to be valid for the domain. The function blocks, so
    in an event loop call it through `asyncio.to_thread()`. Raises `Unreachable` if DNS lists no usable endpoint."""
    urls, problems = srv_records.lookup(domain, name)
    allowed = urls if insecure else srv_records.secure(urls, domain)
    if not allowed:
        ignored = [f"{endpoint} is not secure" for endpoint in urls]
        raise Unreachable(f"no endpoint in DNS: {'; '.join(ignored or problems)}")
    return allowed
