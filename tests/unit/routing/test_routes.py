"""Tests the parsing and matching of routes, and the choice of a route's owner.

A claim is a stored key with which a service requests a route. The service with the oldest claim owns the route.
"""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.catalog.instance import Instance, InvalidInstance, decode, encode
from kvstore.catalog.routes import (
    Claim,
    InvalidRoute,
    RouteTable,
    claim_key,
    parse_claim,
    parse_route,
    read_table,
)
from kvstore.client.results import KeyValue

hosts = st.lists(st.sampled_from(["a", "b", "ab"]), min_size=1, max_size=3).map(".".join)
paths = st.lists(st.sampled_from(["/a", "/a.b", "/axb", "/A"]), max_size=3).map("".join)
routes = st.tuples(st.sampled_from(["", "*."]), hosts, paths).map("".join).map(parse_route)
claims = st.lists(
    st.builds(Claim, st.sampled_from("xyz"), routes, st.integers(1, 5)), unique_by=lambda claim: claim[:2]
)


@pytest.mark.parametrize(
    ("text", "canonical"),
    [("Shop.Example./Api/", "shop.example/Api"), ("*.example/", "*.example"), ("10.0.0.1/.well-known",) * 2],
)
def test_a_route_is_normalized(text, canonical):
    assert str(parse_route(text)) == canonical


# The last four are valid only since IDNA 2008. The Persian name has a zero-width non-joiner.
@pytest.mark.parametrize("name", ["bücher", "日本語", "straße", "βόλος", "نامه\u200cای", "ꭓ"])
def test_an_international_host_name_is_accepted_in_punycode(name):
    host = f"xn--{name.encode('punycode').decode()}.example"
    assert parse_route(host.upper()).host == host


def test_a_stored_claim_with_invalid_punycode_is_left_out_of_the_table():
    invalid_key = b"/kvstore/routes/books/xn--bcher-kv.example/"
    table, invalid = read_table(
        [KeyValue(invalid_key, b"", 1), KeyValue(b"/kvstore/routes/news/news.example/", b"", 2)]
    )
    assert table.hosts == ["news.example"]
    assert "not valid Punycode" in invalid[invalid_key]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("https://shop.example", "omit the scheme"),
        ("shop.example:8080", "omit the port"),
        ("/api", "expected a host name"),
        ("", "expected a host name"),
        ("bücher.example", "Punycode"),
        ("xn--bcher-kv.example", "'xn--bcher-kv' begins with xn--, but is not valid Punycode"),
        ("*.shop.XN--0", "not valid Punycode"),
        ("xn--a_b.example", "not valid Punycode"),
        ("xn--a.example", "not valid Punycode"),  # U+0080, a control character
        ("xn--ib9b.example", "not valid Punycode"),  # U+D800, a surrogate
        ("xn---tda.example", "not valid Punycode"),  # a second spelling of xn--tda
        ("xn--99999999a.example", "not valid Punycode"),  # beyond U+10FFFF
        ("*", "only as the first label"),
        ("a.*.example", "only as the first label"),
        ("shop.example/api/*", "always a prefix"),
        ("shop.example\n", "not a host name"),
        ("a.example,b.example", "not a host name"),
        ("shop.example/../x", "path segment"),
        ("shop.example//x", "path segment"),
        ("shop.example/{$HOME}", "path segment"),
        ("shop.example/" + "x" * 255, "longer than"),
    ],
)
def test_an_invalid_route_is_rejected_with_the_reason(text, reason):
    with pytest.raises(InvalidRoute, match=reason):
        parse_route(text)
    with pytest.raises(InvalidInstance, match=reason):
        encode(Instance("web", "a", "10.0.0.1:80", routes=(text,)))


@given(st.sampled_from(["a.example", "a.example/x", "*.a/x/y"]), st.integers(0, 12), st.text(max_size=3))
def test_no_key_yields_a_route_with_an_unsafe_character(text, position, inserted):
    key = f"/kvstore/routes/web/{text[:position]}{inserted}{text[position:]}/".encode()
    table, invalid = read_table([KeyValue(key, b"", 1)])
    assert len(table.owners) + len(invalid) == 1
    for route in table.owners:
        assert re.fullmatch(r"(\*\.)?[a-z0-9._-]+(/[A-Za-z0-9._~-]+)*", str(route))


@given(routes)
def test_keys_and_instances_round_trip(route):
    assert parse_claim(claim_key("web", route), 7) == Claim("web", route, 7)
    instance = Instance("web", "a", "10.0.0.1:80", routes=(str(route),))
    assert decode(instance.key, encode(instance)) == instance


@given(claims, st.randoms())
def test_the_oldest_claim_wins_in_any_order(claims, random):
    table = RouteTable(random.sample(claims, len(claims)))
    assert list(table.owners.items()) == list(RouteTable(claims).owners.items())
    for route, owner in table.owners.items():
        rivals = sorted((claim.revision, claim.service) for claim in claims if claim.route == route)
        assert [owner, *table.conflicts.get(route, [])] == [service for _, service in rivals]


@given(claims, hosts, paths, st.sampled_from(["/", "x", ""]))
def test_matching_agrees_with_the_first_matching_regular_expression(claims, host, path, suffix):
    """The built-in proxy uses match(), and other proxies use the ordered patterns."""
    table, path = RouteTable(claims), (path or "/") + suffix
    matching = (
        service
        for route, service in table.owners.items()
        if re.fullmatch(route.host_pattern, host) and re.match(route.path_pattern, path)
    )
    assert table.match(f"{host.upper()}:80", path) == next(matching, None)
