"""`kvctl status`, `kvctl services` and `kvctl services routes` agree on who gets a route's requests."""

import asyncio
import json

import pytest

from kvstore.catalog.access import Access, password_entry
from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.route_rules import RouteRules, encode_rules
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route, rules_key
from kvstore.catalog.shares import TrafficSplit, encode_share, share_key
from kvstore.client import Client
from tests.support.programs import run_kvctl

LOGIN = password_entry(b"team:secret")
INSTANCES = [
    Instance("web", "old", "127.0.0.1:1", routes=("both.example", "old.example")),
    Instance("web", "new", "127.0.0.1:2", routes=("both.example", "new.example"), tags=("v2",)),
    Instance("wiki", "one", "127.0.0.1:3", routes=("wiki.example",), access=Access(("10.0.0.0/8",))),
]
SHARES = {
    "both.example": {"new": 20, "old": 80},
    "new.example": {"new": 100},
    "old.example": {"old": 100},
    "wiki.example": {"one": 100},
}
ACCESS = {
    "old.example": {"kind": "password", "is_stored": True},
    "wiki.example": {"kind": "address list", "is_stored": False},
}


@pytest.mark.slow
async def test_all_commands_show_the_shares_and_the_rules_of_each_route(env):
    async with Client(env.endpoint) as client:
        lease = await client.lease_grant(600)
        for instance in INSTANCES:
            await client.put(instance.key, encode(instance))
            for route in instance.routes:
                await client.put(claim_key(instance.service, parse_route(route)), CLAIM_VALUE, lease=lease.id)
        await client.put(share_key("web"), encode_share(TrafficSplit("v2", 20), 0))
        await client.put(
            rules_key("web", parse_route("old.example")), encode_rules(RouteRules(passwords=(LOGIN,)))
        )

    async def output(line):
        code, out, error = await asyncio.to_thread(run_kvctl, [f"--endpoints={env.endpoint}", *line.split()])
        assert (code, error) == (0, b"") and b"sha256" not in out
        return out.decode()

    sites = {site["name"]: site for site in json.loads(await output("status -w json"))["sites"]}
    routes = {record["route"]: record for record in json.loads(await output("services routes -w json"))}
    for records in (sites, routes):
        assert {route: record["shares"] for route, record in records.items()} == SHARES
        assert {route: record["access"] for route, record in records.items() if record["access"]} == ACCESS
    for record in json.loads(await output("services list -w json")):
        assert record["route_shares"] == {
            route: SHARES[route][record["instance"]] for route in record["routes"]
        }
        assert record["route_access"] == {
            route: ACCESS[route] for route in record["routes"] if route in ACCESS
        }
    for line, share in (
        ("status", "new (20%), old (80%)"),
        ("services routes", "new 20%, old 80%"),
        ("services", "20% of both.example, 100% of new.example"),
    ):
        text = await output(line)
        assert share in text and text.count("private (") == 2
        assert "private (stored password)" in text and "private (address list)" in text
