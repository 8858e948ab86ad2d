"""The route option headers, over HTTP/1.1 and HTTP/2.

Invariant: a response has the application's values of a header, and otherwise those of the option.
"""

import random

import pytest

from kvstore.catalog.access import Access
from tests.integration.routing.private.visits import ENTRIES, TEAM
from tests.support.depth import scaled
from tests.support.routing.instances import local_proxy, name_responder

HSTS = "Strict-Transport-Security"
HEADERS = (f"{HSTS}: max-age=60", "X-Frame-Options: DENY", "Cache-Control: public, max-age=9")


def added(response):
    return [line for line in HEADERS if response.headers.get(line.split(": ")[0]) == line.split(": ")[1]]


@pytest.mark.parametrize("seed", range(scaled(1)))
async def test_the_value_of_the_application_wins(site, client, seed):
    rng, names = random.Random(seed), ["Link", "Server", "X-A", HSTS, "Cache-Control"]
    for _ in range(20):
        lines = [
            (name, f"option{number}") for number, name in enumerate(rng.choices(names[2:] + names[:1], k=4))
        ]
        own = {rng.choice([name, name.upper()]): "own" for name in rng.sample(names, 2)}
        site.deploy(headers=tuple(map(": ".join, lines)))
        response = await client.get(f"/{rng.choice([0, 100_000])}", params=own)
        for name, _ in lines:
            values = [value for other, value in lines if other == name]
            assert response.headers.get_list(name) == (
                ["own"] if {name, name.upper()} & own.keys() else values
            )


async def test_errors_and_redirects_get_the_headers_but_do_not_become_cacheable(site, client):
    async def check(status, path="/0"):
        response = await client.get(path)
        assert (response.status_code, added(response)) == (status, list(HEADERS[:2]))
        return response

    site.deploy(headers=HEADERS)
    assert added(await client.get("/0")) == list(HEADERS)
    await check(500, "/0?status=500")
    site.deploy(headers=HEADERS, access=Access((), (ENTRIES[TEAM],)))
    await check(401)
    site.deploy(headers=HEADERS, access=Access(("10.0.0.0/8",)))
    await check(403)
    client.headers["Host"] = "blog.example"
    site.deploy(headers=(*HEADERS, "Location: /other"), routes=("blog.example",), redirect_to="shop.example")
    assert (await check(308)).headers["Location"] == "https://shop.example/0"
    site.local.announce("a", "127.0.0.1:1", headers=(*HEADERS, "Server: shop"))
    assert (await check(503)).headers["Server"] == "shop"
    site.local.withdraw("a")
    assert "no instance" in (await check(503)).text


@pytest.mark.parametrize(
    "own", [{"Expires": "0"}, {"Pragma": "no-cache"}, {"Set-Cookie": "a=1"}, {"status": 302}]
)
async def test_a_personal_or_temporary_response_does_not_become_cacheable(site, client, own):
    site.deploy(headers=HEADERS)
    assert added(await client.get("/0", params=own)) == list(HEADERS[:2])
    site.deploy(headers=("Cache-Control: no-store",))
    assert (await client.get("/0", params=own)).headers["Cache-Control"] == "no-store"


async def test_a_private_site_stays_out_of_shared_caches(site, client):
    site.deploy(headers=(*HEADERS, "CDN-Cache-Control: max-age=9"), access=Access(("127.0.0.1",)))
    headers = (await client.get("/0")).headers
    assert headers["Cache-Control"] == "private, max-age=9" and "CDN-Cache-Control" not in headers


async def test_a_304_does_not_replace_the_stored_values_of_the_application(site, client):
    site.deploy(headers=HEADERS)
    assert added(await client.get("/0?status=304")) == [HEADERS[0]]


async def test_hsts_is_sent_only_over_https():
    async with local_proxy(name_responder("a")) as local:
        for address in (local.instances["a"].address, "127.0.0.1:1"):
            local.announce("a", address, headers=HEADERS[:2])
            async with local.client.get("/", headers={"X-Forwarded-Proto": "https"}) as response:
                assert added(response) == [HEADERS[1]]


async def test_a_deployment_changes_the_option(site, client):
    async def own_headers():
        return added(await client.get("/", headers={"CDN-Loop": ",".join(["kvstore"] * 8)}))

    site.deploy("a", headers=HEADERS[1:2])
    site.deploy("b", headers=HEADERS[:2])
    assert sorted([len(added(await client.get("/0"))) for _ in range(2)]) == [1, 2]
    assert await own_headers() == [HEADERS[1]]
    site.local.drain("a")
    assert await own_headers() == added(await client.get("/0")) == list(HEADERS[:2])
    site.deploy("c")
    for name in "abc":
        site.local.withdraw(name)
        assert await own_headers() == []
