"""DNS answers for the instances of services, checked against the RFCs, over UDP and TCP, and IPv4 and IPv6."""

import asyncio
import random
import socket
import struct
import time
from contextlib import asynccontextmanager

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdatatype
import pytest

from kvstore.catalog.instance import Instance, State
from kvstore.services.routing.dns_server import DnsServer
from kvstore.services.routing.dns_zone import FORMER_TARGET_S, Zone
from kvstore.services.routing.host_names import with_resolved
from tools.launcher.waiting import until

SERVER = "192.0.2.53"


def instance(address, *, state=State.READY, weight=100):
    name = address.strip("[").replace("]", "")
    return Instance(service="web", id=name, address=address, state=state, weight=weight)


@pytest.fixture
def zone():
    zone_with_services = Zone(
        "kv.internal", ["web", "Idle", "a.b"], ttl_s=1, random=random.Random(1), clock=time.monotonic
    )
    zone_with_services.services["web"].update(
        [
            instance("10.0.0.1:8080"),
            instance("10.0.0.2:8081", weight=50),
            instance("10.0.0.3:8080", state=State.DRAINING),
            instance("10.0.0.4:8080", weight=0),
            instance("[2001:db8::1]:8080"),
            instance("backend.example.com:443"),
        ]
    )
    zone_with_services.services["idle"].update([])
    zone_with_services.services["a.b"].update([instance("[::ffff:10.0.0.7]:80")])
    return zone_with_services


def ask(zone, name, kind, *, is_tcp=False, edns=-1, payload=1232, server=SERVER):
    query = dns.message.make_query(name, kind, use_edns=edns, payload=payload if edns >= 0 else None)
    reply = zone.answer(query.to_wire(), server, is_tcp=is_tcp)
    assert len(reply) <= (65_535 if is_tcp else max(512, payload) if edns >= 0 else 512)
    answer = dns.message.from_wire(reply)
    assert answer.id == query.id
    assert query.is_response(answer)
    return answer


def texts(reply):
    return sorted(record.to_text() for rrset in reply.answer for record in rrset)


@pytest.mark.parametrize("is_tcp", [False, True])
@pytest.mark.parametrize(
    ("name", "kind", "everywhere", "only_local"),
    [
        ("web", "A", ["10.0.0.1"], ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.1.1"]),
        ("web", "AAAA", [], ["::1"]),
        ("web", "ANY", ["10.0.0.1"], ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.1.1", "::1"]),
        ("web", "SRV", ["1", "7"], ["2", "3", "4", "5", "6"]),
        ("_web._tcp", "SRV", ["1", "7"], ["2", "3", "4", "5", "6"]),
        ("_web._tcp", "ANY", ["1", "7"], ["2", "3", "4", "5", "6"]),
        ("127-0-0-1.web", "A", [], ["127.0.0.1"]),
        ("0--1.web", "AAAA", [], ["::1"]),
        ("127-0-0-9.web", "A", [], ["127.0.0.9"]),  # the target of a removed instance
    ],
)
def test_only_queries_over_loopback_get_loopback_addresses(zone, name, kind, everywhere, only_local, is_tcp):
    """An SRV record is identified by its port."""
    hosts = [
        "10.0.0.1",
        "127.0.0.1",
        "[::1]",
        "[::ffff:127.0.0.2]",
        "LocalHost",
        "unresolved.localhost",
        "own-name",
    ]
    zone.services["web"].update([instance("127.0.0.9:80")])
    zone.services["web"].update(
        [instance(f"{host}:{port}") for port, host in enumerate(hosts, 1)],
        {"LocalHost:5": "127.0.0.3:5", "own-name:7": "127.0.1.1:7"},
    )
    for server in ("127.0.0.1", SERVER, "::1", "2001:db8::53"):
        reply = ask(zone, f"{name}.kv.internal", kind, is_tcp=is_tcp, server=server)
        is_local = server in ("127.0.0.1", "::1")
        answers = sorted(text.split()[2] if " " in text else text for text in texts(reply))
        assert answers == sorted(everywhere + only_local * is_local), server
        assert reply.rcode() == dns.rcode.NOERROR and bool(reply.authority) == (not answers)
        assert is_local or {str(record) for rrset in reply.additional for record in rrset} <= {"10.0.0.1"}


async def test_a_host_name_is_resolved_for_address_records_and_kept_in_srv_records(zone):
    update = with_resolved(zone.services["web"].update, lambda host: ["10.0.0.9"])
    update([instance("10.0.0.1:80"), instance("db.example:81")])
    assert texts(ask(zone, "web.kv.internal", "A")) == ["10.0.0.1"]  # the update does not wait for the lookup
    await until(lambda: texts(ask(zone, "web.kv.internal", "A")) == ["10.0.0.1", "10.0.0.9"], "the lookup")
    srv_records = texts(ask(zone, "_web._tcp.kv.internal", "SRV"))
    assert srv_records == ["0 100 80 10-0-0-1.web.kv.internal.", "0 100 81 db.example."]
    update([])
    assert texts(ask(zone, "web.kv.internal", "A")) == []


WEB_SRV_RECORDS = [
    "0 100 443 backend.example.com.",
    "0 100 8080 10-0-0-1.web.kv.internal.",
    "0 100 8080 2001-db8--1.web.kv.internal.",
    "0 50 8081 10-0-0-2.web.kv.internal.",
]


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("web.kv.internal", "A", ["10.0.0.1", "10.0.0.2"]),
        ("WEB.KV.Internal", "A", ["10.0.0.1", "10.0.0.2"]),
        ("web.kv.internal", "AAAA", ["2001:db8::1"]),
        ("web.kv.internal", "ANY", ["10.0.0.1", "10.0.0.2", "2001:db8::1"]),
        ("web.kv.internal", "TXT", []),
        ("a.b.kv.internal", "SRV", ["0 100 80 10-0-0-7.a.b.kv.internal."]),
        ("idle.kv.internal", "A", []),
        ("a.b.kv.internal", "A", ["10.0.0.7"]),
        ("a.b.kv.internal", "AAAA", []),
        ("_tcp.kv.internal", "A", []),  # an empty non-terminal: RFC 8020, 2
        ("b.kv.internal", "A", []),
        ("ns.kv.internal", "A", [SERVER]),  # NS names a host that has an address: RFC 1035, 3.3.11
        ("ns.kv.internal", "AAAA", []),
        ("10-0-0-2.web.kv.internal", "A", ["10.0.0.2"]),
        ("2001-db8--1.web.kv.internal", "AAAA", ["2001:db8::1"]),
        ("_web._tcp.kv.internal", "SRV", WEB_SRV_RECORDS),
        ("kv.internal", "NS", ["ns.kv.internal."]),
    ],
)
def test_answers_contain_ready_instances(zone, name, kind, expected):
    reply = ask(zone, name, kind)
    assert reply.rcode() == dns.rcode.NOERROR
    assert reply.flags & dns.flags.AA
    assert texts(reply) == expected
    assert all(rrset.name == reply.question[0].name for rrset in reply.answer)
    assert [rrset.rdtype for rrset in reply.authority] == ([] if expected else [dns.rdatatype.SOA])


def test_ns_answer_includes_the_address(zone):
    (server,) = ask(zone, "kv.internal", "NS").additional
    assert (server.name.to_text(), server[0].to_text()) == ("ns.kv.internal.", SERVER)
    zone = Zone("kv.internal", ["ns"], ttl_s=0, random=random.Random(1), clock=time.monotonic)
    zone.services["ns"].update([instance("10.0.0.1:80")])
    assert texts(ask(zone, "kv.internal", "NS")) == ["ns1.kv.internal."]
    assert texts(ask(zone, "ns.kv.internal", "A")) == ["10.0.0.1"]


def test_srv_answer_includes_the_addresses(zone):
    reply = ask(zone, "_web._tcp.kv.internal", "SRV", edns=0)
    addresses = {rrset.name.to_text(): rrset[0].to_text() for rrset in reply.additional}
    assert addresses == {
        "10-0-0-1.web.kv.internal.": "10.0.0.1",
        "10-0-0-2.web.kv.internal.": "10.0.0.2",
        "2001-db8--1.web.kv.internal.": "2001:db8::1",
    }


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [
        ("nothing.kv.internal", "A", dns.rcode.NXDOMAIN),
        ("10-0-0-3.web.kv.internal", "A", dns.rcode.NXDOMAIN),
        ("_web._udp.kv.internal", "A", dns.rcode.NXDOMAIN),
        ("example.com", "A", dns.rcode.REFUSED),
        ("kv.internal", "AXFR", dns.rcode.REFUSED),  # a zone transfer: RFC 1035, 4.1.1
    ],
)
def test_answers_for_missing_names(zone, name, kind, code):
    assert ask(zone, name, kind, is_tcp=True).rcode() == code


def test_servfail_until_the_instances_are_known():
    zone = Zone("kv.internal", ["web"], ttl_s=0, random=random.Random(1), clock=time.monotonic)
    assert ask(zone, "web.kv.internal", "A").rcode() == dns.rcode.SERVFAIL
    zone.services["web"].update([])
    assert ask(zone, "web.kv.internal", "A").rcode() == dns.rcode.NOERROR


def test_an_unknown_version_of_edns_gets_badvers(zone):
    """RFC 6891, 6.1.3: the response is BADVERS, and carries the highest supported version."""
    reply = ask(zone, "kv.internal", "SOA", edns=1)
    assert (reply.rcode(), reply.edns, reply.answer) == (dns.rcode.BADVERS, 0, [])


def test_answers_are_shuffled(zone):
    orders = {
        tuple(record.to_text() for record in ask(zone, "web.kv.internal", "A").answer[0]) for _ in range(50)
    }
    assert len(orders) == 2
    serial = ask(zone, "kv.internal", "SOA").answer[0][0].serial
    zone.services["web"].update([instance("10.0.0.9:80")])
    assert texts(ask(zone, "web.kv.internal", "A")) == ["10.0.0.9"]
    assert ask(zone, "kv.internal", "SOA").answer[0][0].serial == serial + 1


def counts(reply):
    """Returns the number of answer records, and whether the TC (truncated) flag is set."""
    return len(texts(reply)), bool(reply.flags & dns.flags.TC)


def test_udp_answers_respect_the_clients_size(zone):
    """The client's advertised size is the limit, but never below 512 bytes (RFC 6891, 6.2.3). TC is set only if
    answer records are missing, not additional records (RFC 2181, 9)."""
    zone.services["web"].update([instance(f"10.0.1.{n}:80") for n in range(100)])
    names = ("web.kv.internal", "A"), ("_web._tcp.kv.internal", "SRV")
    assert [counts(ask(zone, *name)) for name in names] == [(29, True), (10, True)]
    assert [counts(ask(zone, *name, edns=0, payload=100)) for name in names] == [(29, True), (10, True)]
    assert [counts(ask(zone, *name, edns=0, payload=8192)) for name in names] == [(100, False), (100, False)]
    assert [counts(ask(zone, *name, is_tcp=True)) for name in names] == [(100, False), (100, False)]


def test_tcp_answers_of_large_services():
    """A client cannot retry with anything larger than TCP, so TC is not set. Each response has a different subset."""
    origin = ".".join(["long" * 12] * 4)
    zone = Zone(origin, ["web"], ttl_s=0, random=random.Random(1), clock=time.monotonic)
    zone.services["web"].update([instance(f"10.0.{n // 250}.{n % 250}:80") for n in range(350)])
    first, second = (ask(zone, f"_web._tcp.{origin}", "SRV", is_tcp=True) for _ in range(2))
    assert 250 < counts(first)[0] < 350
    assert not counts(first)[1]
    assert texts(first) != texts(second)


def test_malformed_queries(zone):
    query = dns.message.make_query("web.kv.internal", "A")
    assert zone.answer(b"short", SERVER, is_tcp=False) is None
    assert zone.answer(dns.message.make_response(query).to_wire(), SERVER, is_tcp=False) is None
    for end in range(12, len(query.to_wire())):
        reply = zone.answer(query.to_wire()[:end], SERVER, is_tcp=False)
        assert dns.message.from_wire(reply).rcode() == dns.rcode.FORMERR
    query.set_opcode(dns.opcode.UPDATE)
    reply = zone.answer(query.to_wire(), SERVER, is_tcp=False)
    assert dns.message.from_wire(reply).rcode() in (dns.rcode.NOTIMP, dns.rcode.FORMERR)
    rng = random.Random(2)
    for _ in range(2_000):  # random bytes raise no exception
        zone.answer(rng.randbytes(rng.randrange(80)), SERVER, is_tcp=bool(rng.randrange(2)))


@pytest.mark.parametrize(
    ("origin", "services", "message"),
    [
        ("a..b", ["web"], "'a..b' is not a valid zone name"),
        ("kv.internal", ["x" * 64], "is not a valid name in kv.internal"),
        (".".join(["y" * 60] * 4), ["web"], "'web' is not a valid name in y"),
        ("kv.internal", ["web", "Web"], "'Web' is given twice"),
    ],
)
def test_invalid_zone_and_service_names_are_refused(origin, services, message):
    with pytest.raises(ValueError, match=message):
        Zone(origin, services, ttl_s=0, random=random.Random(1), clock=time.monotonic)


def echo(packet, queried_ip, is_tcp):
    if packet != b"silence":
        return f"{packet.decode()} {queried_ip} {'TCP' if is_tcp else 'UDP'}".encode()


@asynccontextmanager
async def serving(host):
    server = DnsServer(echo, host, 0)
    await server.start()
    try:
        yield int(server.address.rpartition(":")[2])
    finally:
        await server.stop()


async def ask_udp(ip, port):
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.connect((ip, port))  # accept datagrams only from this address
        await loop.sock_sendall(client, b"silence")
        await loop.sock_sendall(client, b"hello")
        async with asyncio.timeout(10):
            return (await loop.sock_recv(client, 100)).decode()


async def ask_tcp(ip, port):
    reader, writer = await asyncio.open_connection(ip, port)
    writer.write(struct.pack(">H", 5) + b"hello")
    async with asyncio.timeout(10):
        (size,) = struct.unpack(">H", await reader.readexactly(2))
        text = await reader.readexactly(size)
    writer.close()
    return text.decode()


@pytest.mark.parametrize(
    ("host", "queried_ips"),
    [
        ("127.0.0.1", ["127.0.0.1"]),
        ("0.0.0.0", ["127.0.0.1", "127.0.0.2"]),
        ("::", ["::1", "127.0.0.1", "127.0.0.2"]),
        ("localhost", ["127.0.0.1"]),
    ],
)
async def test_dns_answer_has_the_address_of_the_query(host, queried_ips):
    """RFC 2181, 4.1: the answer comes from the queried address. RFC 7766, 5: a server supports UDP and TCP."""
    async with serving(host) as port:
        for ip in queried_ips:
            assert await ask_udp(ip, port) == f"hello {ip} UDP"
            assert await ask_tcp(ip, port) == f"hello {ip} TCP"


@pytest.mark.parametrize("seed", range(3))
def test_an_srv_target_resolves_until_clients_can_no_longer_know_it(seed):
    """Caddy resolves a target after it has chosen the instance, and fails the request if the name is gone."""
    rng, now, ttl_s = random.Random(seed), 0, 5
    zone = Zone("kv.internal", ["web"], ttl_s=ttl_s, random=rng, clock=lambda: now)
    ips, last_listed = [f"10.0.0.{number}" for number in range(1, 6)], {}
    for _ in range(20):
        ready = rng.sample(ips, rng.randrange(3))
        zone.services["web"].update([instance(f"{ip}:80") for ip in ready])
        now += rng.choice((0, 1, 17, 40))
        last_listed |= dict.fromkeys(ready, now)
        assert texts(ask(zone, "web.kv.internal", "A")) == sorted(ready)
        assert len(texts(ask(zone, "web.kv.internal", "SRV"))) == len(ready)
        for ip in ips:
            is_known = ip in last_listed and now - last_listed[ip] < ttl_s + FORMER_TARGET_S
            assert texts(ask(zone, f"{ip.replace('.', '-')}.web.kv.internal", "A")) == [ip] * is_known
