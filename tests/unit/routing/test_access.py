"""Which address a request has, and which requests the access rules admit."""

import base64
import itertools
from types import SimpleNamespace

import pytest

from kvstore.catalog.access import Access, allow_problem, password_entry, plain_spelling
from kvstore.catalog.instance import Instance
from kvstore.catalog.route_rules import combined_rules
from kvstore.catalog.routes import parse_route
from kvstore.services.proxy.access import gateways
from kvstore.services.proxy.access.rules import refuse
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.exchange import Exchange
from kvstore.services.proxy.headers import Peer, TrustedProxies, is_secure
from kvstore.services.proxy.messages import Request

OWN, GATEWAY, PROXY, OFFICE = "10.0.2.100", "10.0.2.2", "10.0.0.9", "10.1.0.5"
TRUSTED = TrustedProxies([PROXY])
PASSWORD = Access((), (password_entry(b"team:5f0c"),))
LOGIN = {"authorization": "basic " + base64.b64encode(b"team:5f0c").decode()}


def set_gateway(folder, digits):
    (folder / "route").write_text(f"titles\ntap0 00000000 {digits} 0003 0 0 0 00000000 0 0 0\n")


@pytest.fixture(autouse=True)
def routing_tables(tmp_path, monkeypatch):
    set_gateway(tmp_path, "0202000A")
    (tmp_path / "ipv6_route").write_text(f"{0:032} 00 {0:032} 00 fd{1:030} 0 0 0 3 tap0\n")
    monkeypatch.setattr(gateways, "TABLES", tmp_path)
    gateways.default_gateways.cache_clear()
    yield
    gateways.default_gateways.cache_clear()


def new_request(headers, local=OWN):
    connection = Connection()
    connection.transport = SimpleNamespace(get_extra_info=lambda name: (local, 80))
    request = Request(connection)
    request.headers.update({name.encode(): value.encode() for name, value in headers.items()})
    return request


def status(ip, access, headers=(), *, route="a.example", scheme=b"http", plain_http=False, local=OWN):
    exchange = Exchange(new_request(dict(headers), local), Peer(ip, scheme, ip in TRUSTED), 1.0, lambda: True)
    rules = combined_rules([Instance("web", "a", "", access=access, plain_http=plain_http)])
    return exchange.status if refuse(exchange, parse_route(route), rules, TRUSTED) else 200


@pytest.mark.parametrize("forwarder", [OWN, GATEWAY, PROXY, "fd00::1"])
async def test_a_forwarder_matches_only_its_exact_address(forwarder):
    assert status(forwarder, Access(("10.0.0.0/8", "fd00::/8"))) == 403
    assert status(forwarder, Access((forwarder,))) == 200
    # A trusted proxy behind a port forwarder reports the forwarder as its client.
    assert status(PROXY, Access(("10.0.0.0/8", "fd00::/8")), {"x-forwarded-for": forwarder}) == 403


async def test_a_container_that_joins_another_network_knows_its_new_gateway(tmp_path):
    assert status("10.9.0.1", Access(("10.0.0.0/8",))) == 200
    set_gateway(tmp_path, "0100090A")
    assert status("10.9.0.1", Access(("10.0.0.0/8",)), local="10.9.0.2") == 403


@pytest.mark.parametrize(
    ("ip", "headers", "expected"),
    [
        (OFFICE, {}, 200),
        (f"::ffff:{OFFICE}", {}, 200),
        ("unknown", {}, 403),
        *((OFFICE, {name: OFFICE}, 403) for name in ("x-forwarded-for", "forwarded", "x-real-ip")),
        (PROXY, {"x-forwarded-for": f"192.0.2.1, {OFFICE}, {PROXY}"}, 200),
        (PROXY, {"x-forwarded-for": f"{OFFICE}, 192.0.2.1"}, 403),
        (PROXY, {"x-forwarded-for": f"{OFFICE},"}, 403),
        (PROXY, {"x-real-ip": OFFICE}, 403),
    ],
)
async def test_the_last_untrusted_hop_counts(ip, headers, expected):
    assert status(ip, Access(("10.0.0.0/8",)), headers) == expected


SPELLINGS = [
    [OFFICE, f"{OFFICE}:4711", f"::ffff:{OFFICE}", f"[::ffff:{OFFICE}]", "[::FFFF:a01:5]:4711"],
    ["2001:db8::5", "[2001:db8::5]", "[2001:DB8:0::5]:4711"],
]


@pytest.mark.parametrize("spellings", SPELLINGS)
async def test_an_address_means_the_same_in_every_spelling(spellings):
    for entry, hop in itertools.product(spellings, repeat=2):
        assert not allow_problem((plain_spelling(entry),)) and hop in TrustedProxies([entry])
        for listed in (entry, plain_spelling(entry)):
            assert status(PROXY, Access((listed,)), {"x-forwarded-for": f"{hop}, {PROXY}:80"}) == 200
            assert status(PROXY, Access((listed,)), {"x-forwarded-for": f"{hop}, 192.0.2.1:80"}) == 403


async def test_a_mapped_network_is_its_ipv4_network():
    assert plain_spelling("::ffff:10.1.0.0/112") == "10.1.0.0/16"
    assert [status(ip, Access(("::ffff:10.1.0.0/112",))) for ip in (OFFICE, "10.2.0.5")] == [200, 403]
    assert all(allow_problem((plain_spelling(one),)) for one in ("[]", "10.1.0.5:", "[::1", "10.1.0.5/8"))


async def test_a_localhost_route_is_local_unless_it_has_a_list():
    for route in ("localhost", "admin.localhost/x", "*.localhost"):
        assert {status(ip, None, route=route) for ip in ("127.0.0.1", "::1", GATEWAY, OWN)} == {200}
        assert status(OFFICE, None, route=route) == 403
        assert status(OFFICE, PASSWORD, LOGIN, route=route, scheme=b"https") == 403
        assert status("127.0.0.1", None, {"x-forwarded-for": OFFICE}, route=route) == 403
        assert status(OFFICE, Access((OFFICE,)), route=route) == 200
    assert status(OFFICE, None, route="notlocalhost") == 200


async def test_a_password_needs_https_or_loopback_or_plain_http():
    assert status(OFFICE, PASSWORD, LOGIN) == status(OFFICE, PASSWORD) == 403
    assert status(OFFICE, PASSWORD, LOGIN | {"x-forwarded-proto": "https"}) == 403
    assert status(OFFICE, PASSWORD, LOGIN, scheme=b"https") == 200
    assert status(OFFICE, PASSWORD, LOGIN, plain_http=True) == status("::1", PASSWORD, LOGIN) == 200
    assert status(PROXY, PASSWORD, LOGIN | {"x-forwarded-proto": "wss"}) == 200


@pytest.mark.parametrize(
    "value", ["", "Basic", "Basic ???", "Basic é", "Bearer dGVhbTo1ZjBj", "Basic dGVhbQ=="]
)
async def test_any_other_authorization_gets_a_prompt(value):
    assert status("::1", PASSWORD, {"authorization": value}) == 401


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("https", True),
        ("WSS", True),
        ("https , http", True),
        ("http, https", False),
        ("ws", False),
        ("httpsx", False),
    ],
)
async def test_the_first_forwarded_scheme_of_a_trusted_proxy_decides(value, expected):
    request = new_request({"x-forwarded-proto": value})
    for scheme in (b"http", b"https"):
        assert is_secure(request, Peer(PROXY, scheme, True)) is expected
        assert is_secure(request, Peer(OFFICE, scheme, False)) is (scheme == b"https")
