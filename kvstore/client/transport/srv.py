"""Endpoints from a domain's SRV records."""

from __future__ import annotations

from kvstore.client.errors import Unreachable
from kvstore.shared import srv_records


def srv_endpoints(domain: str, name: str = "", *, insecure: bool = True) -> list[str]:
    """The endpoints that a domain's SRV records name, by priority, as `etcdctl --discovery-srv` finds them:

        client = Client(srv_endpoints("example.com"))

    The records are _etcd-client-ssl._tcp.DOMAIN for https and _etcd-client._tcp.DOMAIN for http; with a name,
    _etcd-client-ssl-NAME and _etcd-client-NAME. insecure=False protects against forged records: it leaves http
    endpoints out, and the servers' certificates have to be for the domain. It waits for the answer, so in an event loop
    call it with asyncio.to_thread(). Raises Unreachable where DNS names none."""
    found, problems = srv_records.lookup(domain, name)
    allowed = found if insecure else srv_records.secure(found, domain)
    if not allowed:
        ignored = [f"{endpoint} is not secure" for endpoint in found]
        raise Unreachable(f"no endpoint in DNS: {'; '.join(ignored or problems)}")
    return allowed
