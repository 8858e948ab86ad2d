"""kvstore/transport/tls/certificates.py: Go's rules for names in certificates."""

import pytest

from kvstore.transport.tls.certificates import (
    address_refusal,
    common_name,
    matches_host,
    name_refusal,
    refusal,
    revocation,
)
from kvstore.transport.tls.settings import TlsSettings


def certificate(*hosts, cn=""):
    subject = ((("commonName", "first"),), (("commonName", cn),)) if cn else ()
    return {"subject": subject, "subjectAltName": hosts}


DNS = certificate(("DNS", "node.example.com"), ("DNS", "*.Pool.example.com"))
IP = certificate(("IP Address", "10.0.0.1"), ("IP Address", "FE80:0:0:0:0:0:0:1"))


@pytest.mark.parametrize(
    ("presented", "accepted", "refused"),
    [
        (
            DNS,
            ("node.example.com", "NODE.example.com.", "a.pool.example.com"),
            ("a.b.pool.example.com", "pool.example.com", ".pool.example.com", "example.com", "", "10.0.0.1"),
        ),
        (IP, ("10.0.0.1", "fe80::1", "[fe80::1]"), ("10.0.0.2", "node")),
        (certificate(cn="node.example.com"), (), ("node.example.com",)),
    ],
)
def test_host_names(presented, accepted, refused):
    for host in (*accepted, *refused):
        assert matches_host(presented, host) is (host in accepted), host


def test_allowed_names():
    peer_settings = TlsSettings("peer", allowed_cns=("m1", "m2"))
    assert common_name(certificate(cn="m2")) == "m2"
    assert refusal(peer_settings, certificate(cn="m2")) == ""
    assert refusal(peer_settings, certificate(cn="m3")).startswith("client certificate authentication failed")
    assert refusal(peer_settings, certificate(("DNS", "m1"))) != ""
    host_settings = TlsSettings("client", allowed_hostnames=("other", "node.example.com"))
    assert refusal(host_settings, DNS) == ""
    assert "10.0.0.1" in refusal(host_settings, IP)
    assert revocation(frozenset({255}), [1, 255]) == "transport: certificate serial ff revoked"
    assert revocation(frozenset({255}), [1, 2]) == ""


def test_address_refusal():
    assert address_refusal(certificate(), "10.0.0.9") == ""
    assert address_refusal(IP, "10.0.0.1") == ""
    assert address_refusal(IP, "10.0.0.2") == (
        "x509: certificate is valid for 10.0.0.1, fe80::1, not 10.0.0.2"
    )
    assert address_refusal(DNS, "10.0.0.1") is None, "None means that a DNS lookup must decide"
    assert address_refusal(IP, "::ffff:10.0.0.1") == address_refusal(IP, "fe80::1%eth0") == ""


@pytest.mark.parametrize(
    ("reverse", "forward", "is_accepted"),
    [
        (["node.example.com."], {}, True),
        (["x.pool.Example.com."], {}, True),
        (["else.example.com", "NODE.example.com"], {}, True),  # one match is enough
        # In Kubernetes, the PTR record has the cluster's domain as a suffix.
        (["x.pool.example.com.cluster.local"], {"x.pool.example.com": ["10.0.0.9"]}, True),
        (["x.pool.example.com.cluster.local"], {"x.pool.example.com": ["10.0.0.8"]}, False),
        ([], {"node.example.com": ["10.0.0.8", "10.0.0.9"]}, True),
        (["else.example.com"], {"node.example.com": ["10.0.0.8"]}, False),
        (None, {}, False),
    ],
)
async def test_name_refusal_resolves_in_both_directions(reverse, forward, is_accepted):
    async def names_of(address):
        if reverse is None:
            raise OSError("no DNS")
        return reverse

    async def addresses_of(name):
        return forward.get(name, [])

    reason = await name_refusal(DNS, "10.0.0.9", names_of=names_of, addresses_of=addresses_of)
    assert (reason == "") is is_accepted
    if not is_accepted:
        assert "does not match any of DNSNames" in reason
