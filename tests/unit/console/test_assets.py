"""The console's files as a member serves them."""

import re
from types import SimpleNamespace
from typing import Any, cast
from urllib.parse import urljoin

from kvstore.member.console.console import console_routes, policy


def context(*urls, gateway=True):
    member = SimpleNamespace(clientURLs=urls)
    machine = SimpleNamespace(cluster=SimpleNamespace(members={1: SimpleNamespace(member=member)}))
    return cast(Any, SimpleNamespace(config=SimpleNamespace(enable_grpc_gateway=gateway), machine=machine))


async def pages(member_context):
    return {route.path: await route.handler({}) for route in console_routes(member_context)}


async def test_links_are_relative_and_point_to_served_files():
    """Relative links let the page work under a path of a reverse proxy, and load nothing from another host."""
    pages_by_path = await pages(context("http://10.0.0.1:2379"))
    assert pages_by_path["/console/app.js"].content_type.startswith("text/javascript")
    for path, page in pages_by_path.items():
        assert re.fullmatch(r'W/"\w+"', page.headers["ETag"])
        assert not re.search(r"""(src|href)="(https?:|/)|import .* from "(https?:|/)|url\(""", page.body), (
            path
        )
        links = re.findall(r'(?:src=|href=|from )"([^"#]+)"', page.body)
        assert {urljoin(path, name) for name in links} <= pages_by_path.keys(), path
    assert len(re.findall(r'="console/', pages_by_path["/console"].body)) > 5


async def test_content_security_policy_allows_only_the_members():
    pages_by_path = await pages(context("http://10.0.0.1:2379", "unix:///run/kv", "http://a;script-src *:1"))
    rules = dict(
        rule.split(" ", 1)
        for rule in pages_by_path["/console"].headers["Content-Security-Policy"].split("; ")
    )
    assert rules["connect-src"] == "'self' http://10.0.0.1:2379 ws://10.0.0.1:2379"
    assert (rules["default-src"], rules["script-src"], rules["style-src"]) == ("'none'", "'self'", "'self'")
    assert "wss://db.example" in policy(["https://db.example"])


async def test_console_without_the_gateway_explains_the_flag():
    pages_by_path = await pages(context(gateway=False))
    assert (
        pages_by_path["/console"].status == 404 and "--enable-grpc-gateway" in pages_by_path["/console"].body
    )
