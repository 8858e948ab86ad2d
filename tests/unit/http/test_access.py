"""Tests which Host and Origin headers the HTTP server accepts."""

import pytest

from kvstore.member.http.access import AccessControl, host_refusal


def test_wildcards_allow_everything():
    access = AccessControl(origins=("*",), hosts=("*",))
    assert access.host_allowed("") and access.host_allowed("anything:1") and access.origin_allowed("http://a")
    assert access.cors_headers("")["Access-Control-Allow-Origin"] == "*"
    assert AccessControl(origins=(), hosts=()).host_allowed("x")  # an empty list allows all, as in etcd


@pytest.mark.parametrize(
    ("host", "allowed"),
    [
        *((host, True) for host in ("db.example:2379", "db.example", "[::1]:2379", "[::1]", "a:b")),
        *((host, False) for host in ("evil.example:2379", "a", "")),
    ],
)
def test_hosts_are_compared_without_port(host, allowed):
    access = AccessControl(origins=("*",), hosts=("db.example", "::1", "a:b"))
    assert access.host_allowed(host) is allowed
    assert host_refusal("evil.example:2379").endswith("--host-whitelist=evil.example\n")


MEMBERS = ("http://10.0.0.1:2379", "http://db.example:2379")


@pytest.mark.parametrize(
    ("origin", "host", "site", "allowed"),
    [
        ("", "db.example:2379", "", True),  # not a browser
        ("", "localhost:2379", "same-origin", True),
        ("", "localhost:2379", "cross-site", False),
        ("", "localhost:2379", "same-site", False),  # another port of localhost
        ("http://localhost:2379", "localhost:2379", "same-origin", True),
        ("http://127.0.0.1:2379", "127.0.0.1:2379", "", True),
        ("http://[::1]:2379", "[::1]:2379", "", True),
        ("http://store:2379", "store:2379", "", True),  # a container's name
        ("http://localhost:3000", "localhost:2379", "same-site", False),
        ("http://shop.example", "localhost:2379", "cross-site", False),
        ("null", "localhost:2379", "cross-site", False),  # a sandboxed frame, or a file
        # DNS rebinding: a foreign name resolves to the member's address.
        ("http://evil.example:2379", "evil.example:2379", "", False),
        ("http://db.example:2379", "db.example:2379", "", True),
        # The page fails over to another member.
        ("http://10.0.0.1:2379", "10.0.0.2:2379", "cross-site", True),
    ],
)
def test_only_web_pages_served_by_a_member_may_write(origin, host, site, allowed):
    access = AccessControl(origins=(), hosts=("*",), members=lambda: MEMBERS)
    assert access.origin_allowed(origin, host, site=site) is allowed
    assert AccessControl(origins=("*",), hosts=("*",)).origin_allowed(origin, host, site=site)
    # With TLS, the certificate proves that the host name belongs to the member.
    assert access.origin_allowed(f"https://{host}", host, secure=True)
    assert not access.origin_allowed("https://other.example", host, secure=True)


def test_cors_headers_for_listed_origins_and_for_pages_of_members():
    access = AccessControl(origins=("http://a",), hosts=("*",), members=lambda: MEMBERS)
    for origin in ("http://a", *MEMBERS):
        headers = access.cors_headers(origin)
        assert (headers["Access-Control-Allow-Origin"], headers["Vary"]) == (origin, "Origin")
    assert access.cors_headers("http://shop.example") == access.cors_headers("") == {}
