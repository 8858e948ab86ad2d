"""Which requests need no password.

Invariant: a request without the password is admitted only if the address lists admit it, and every instance with a
password lists its address, or a path under which every reading of its path lies.
"""

import base64
import posixpath
import random
import re
import unicodedata
from types import SimpleNamespace
from urllib.parse import unquote

import pytest

from kvstore.catalog.access import Access, password_entry
from kvstore.catalog.instance import Instance
from kvstore.catalog.route_rules import combined_rules, decode_rules, encode_rules
from kvstore.services.proxy.access.paths import readings
from kvstore.services.proxy.access.rules import admits, refuse
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.exchange import Exchange
from kvstore.services.proxy.headers import Peer, TrustedProxies
from kvstore.services.proxy.messages import Request
from tests.support.depth import scaled

OWN, PROXY, OFFICE, OUTSIDE = "10.0.2.100", "10.0.0.9", "10.1.0.5", "203.0.113.7"
TRUSTED = TrustedProxies([PROXY])
LOGIN = {"authorization": "Basic " + base64.b64encode(b"team:5f0c").decode()}
PIECES = (
    "/ / / /hooks /admin a . .. %2e %2E%2e %2f %5c \\ ; %3b %25 %252e %00 %20 %c0%ae %ef%bc%8e %c3%a9".split()
)
STEPS = (  # what some application does to a path
    unquote,
    posixpath.normpath,
    lambda path: path.replace("\\", "/"),
    lambda path: re.sub(";[^/]*", "", path),
    lambda path: path.partition("\0")[0],
    lambda path: path.replace(" ", ""),
    lambda path: path.replace("%c0%ae", "."),
    lambda path: unicodedata.normalize("NFKC", path),
)


def exempting(*entries, allow=()):
    return Access(allow, (password_entry(b"team:5f0c"),), entries)


def check(accesses, path="/", ip=OUTSIDE, headers=(), scheme=b"https"):
    """Returns the exchange, whose status is 200 if it is admitted."""
    request = Request(Connection())
    request.connection.transport = SimpleNamespace(get_extra_info=lambda name: (OWN, 80))
    request.headers.update({name.encode(): value.encode() for name, value in dict(headers).items()})
    exchange = Exchange(request, Peer(ip, scheme, ip in TRUSTED), 1.0, lambda: True)
    exchange.path, exchange.status = path, 200
    rules = combined_rules([Instance("web", "a", "", access=access) for access in accesses])
    assert decode_rules(encode_rules(rules)) == rules
    assert admits(exchange, rules, TRUSTED) != refuse(exchange, None, rules, TRUSTED)
    return exchange


@pytest.mark.parametrize("seed", range(scaled(3)))
async def test_no_reading_of_an_exempt_path_leaves_the_listed_path(seed):
    rng, exempt_count = random.Random(seed), 0
    for _ in range(1000):
        path = rng.choice(["/hooks", "/hooks/", ""]) + "".join(rng.choices(PIECES, k=rng.randrange(5)))
        if check([exempting("/hooks")], path).status == 200:
            exempt_count += 1
            found = readings(path)
            for step in rng.choices(STEPS, k=12):
                found |= set(map(step, found))
            assert all(f"{reading}/".startswith("/hooks/") for reading in found), path
    assert exempt_count > 100


@pytest.mark.parametrize(
    ("status", "paths"),
    [
        (200, "/hooks /hooks/ /hooks/a/b.json /hooks/a%20b /hooks/caf%C3%A9 /hooks/.id"),
        (
            401,
            "/ /hooksx /Hooks /x/hooks /%68ooks //hooks /x/../hooks /hooks/.. /hooks//a /hooks/a;b /hooks/%252e",
        ),
    ],
)
async def test_a_path_is_matched_by_whole_segments(status, paths):
    assert [path for path in paths.split() if check([exempting("/hooks")], path).status != status] == []


async def test_a_header_that_overrides_the_path_needs_the_password():
    assert check([exempting("/hooks")], "/hooks", headers={"x-original-url": "/admin"}).status == 401


@pytest.mark.parametrize("seed", range(scaled(3)))
async def test_every_instance_with_a_password_must_exempt_a_request_and_address_lists_apply(seed):
    rng, statuses = random.Random(seed), set()
    for _ in range(200):
        lists = [rng.sample(["/a", "/b", OFFICE], rng.randrange(4)) for _ in range(rng.randint(1, 3))]
        path, ip, has_list = rng.choice(["/a", "/b", "/c"]), rng.choice([OFFICE, OUTSIDE]), rng.random() < 0.3
        accesses = [exempting(*entries) for entries in lists] + [
            None,
            Access((OFFICE,)) if has_list else None,
        ]
        is_exempt = all(path in entries or ip in entries for entries in lists)
        statuses.add(expected := 403 if has_list and ip != OFFICE else 200 if is_exempt else 401)
        assert check(accesses, path, ip).status == expected
    assert statuses == {200, 401, 403}


async def test_a_network_exempts_neither_a_forwarder_nor_a_forged_address():
    rules = [exempting("10.0.0.0/8")]
    assert (
        check(rules, ip=OFFICE).status
        == check(rules, ip=PROXY, headers={"x-forwarded-for": OFFICE}).status
        == 200
    )
    assert check(rules, ip=OWN).status == check(rules, ip=PROXY).status == 401
    assert check(rules, headers={"x-forwarded-for": OFFICE}).status == 401


async def test_only_the_password_of_the_site_is_kept_from_the_application():
    rules, other = [exempting("/hooks")], "Basic " + base64.b64encode(b"shop:key").decode()
    assert check(rules, "/hooks", headers=LOGIN).hides_login and check(rules, "/", headers=LOGIN).hides_login
    for value in ("Bearer token", other):
        exchange = check(rules, "/hooks", headers={"authorization": value})
        assert exchange.status == 200 and exchange.is_private and not exchange.hides_login


async def test_only_a_request_that_needs_the_password_needs_https():
    assert check([exempting("/hooks")], "/hooks", scheme=b"http").status == 200
    assert check([exempting("/hooks")], "/", headers=LOGIN, scheme=b"http").status == 403
