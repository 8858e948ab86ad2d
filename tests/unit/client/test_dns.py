"""Endpoints from DNS: SRV records, and a host name that resolves to the addresses of several members."""

import socket

import pytest

from kvstore.client import Client, Unreachable, srv_endpoints
from kvstore.shared import srv_records
from tests.unit.client.server import answering, answers, serving


def test_srv_records_name_the_endpoints(monkeypatch):
    records = {
        "example.test": ["https://a.test:2379", "http://b.test:2379"],
        "plain.test": ["http://b.test:2379"],
    }

    def lookup(domain, name):
        assert name == "east"
        return records.get(domain, []), ["_etcd-client-east._tcp.gone.test: it does not exist"]

    monkeypatch.setattr(srv_records, "lookup", lookup)
    assert srv_endpoints("example.test", "east") == records["example.test"]
    assert srv_endpoints("example.test", "east", insecure=False) == ["https://a.test:2379"]
    with pytest.raises(Unreachable, match="it does not exist"):
        srv_endpoints("gone.test", "east")
    with pytest.raises(Unreachable, match="is not secure"):
        srv_endpoints("plain.test", "east", insecure=False)


async def test_client_leaves_an_address_without_a_leader(monkeypatch):
    refuse = answering(lambda peer, stream, *_: peer.refuse(stream, 14, "no leader"))
    async with serving(refuse) as first, serving(answers) as second:
        ports = [int(server.endpoint.rpartition(":")[2]) for server in (first, second)]
        real_getaddrinfo = socket.getaddrinfo

        def getaddrinfo(host, port, *args, **kwargs):
            if host != "members.test":
                return real_getaddrinfo(host, port, *args, **kwargs)
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", number)) for number in ports]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        async with Client("members.test:2379") as client:
            await client.get("key")
            await client.get("key")
    assert (first.connections, second.connections) == (1, 1)
