"""Endpoints from SRV records."""

import dns.message
import dns.rcode
import dns.resolver
import dns.rrset
import pytest

from kvstore.cli.failures import CommandFailed
from kvstore.cli.main import main
from kvstore.cli.options import discover

RECORDS = {
    "_etcd-client._tcp.example.test.": ["10 5 2379 b.example.test.", "0 5 2379 a.example.test."],
    "_etcd-client-ssl-east._tcp.example.test.": ["0 0 4001 e.example.test."],
    "_etcd-client-east._tcp.example.test.": ["0 0 4001 f.example.test."],
    "_etcd-client._tcp.nobody.test.": ["0 0 1 127.0.0.1."],
}


@pytest.fixture(autouse=True)
def records(monkeypatch):
    def resolve(name, kind):
        if f"{name}." not in RECORDS:
            raise dns.resolver.NXDOMAIN
        return dns.rrset.from_text(f"{name}.", 60, "IN", kind, *RECORDS[f"{name}."])

    monkeypatch.setattr(dns.resolver, "resolve", resolve)


def test_endpoints_are_sorted_by_tls_and_priority(capsys):
    by_priority = ("http://a.example.test:2379", "http://b.example.test:2379")
    assert discover("example.test", "", insecure=True) == by_priority
    both = ("https://e.example.test:4001", "http://f.example.test:4001")
    assert discover("example.test", "east", insecure=True) == both
    assert capsys.readouterr().err == ""
    assert discover("example.test", "east", insecure=False) == both[:1]
    assert capsys.readouterr().err == ('ignoring discovered insecure endpoint "http://f.example.test:4001"\n')


def test_domain_without_records_is_an_error():
    with pytest.raises(CommandFailed, match=r"no endpoint in DNS .*_etcd-client\._tcp\.nothing\.test"):
        discover("nothing.test", "", insecure=True)


def test_discovered_endpoints_override_the_given_ones(capsys):
    for flags in (["-d", "nobody.test"], ["--discovery-srv=nobody.test", "--endpoints=127.0.0.1:9"]):
        assert main([*flags, "--command-timeout=50ms", "get", "a"]) == 1
        assert capsys.readouterr().err.startswith("Error: cannot reach http://127.0.0.1:1 ")


def test_given_endpoints_are_used_if_all_discovered_ones_are_excluded(capsys):
    flags = ["-d", "example.test", "--insecure-discovery=false", "--endpoints=127.0.0.1:1"]
    assert main([*flags, "--command-timeout=50ms", "get", "a"]) == 1
    *ignored, error = capsys.readouterr().err.splitlines()
    assert len(ignored) == 2
    assert error.startswith("Error: cannot reach 127.0.0.1:1 ")
