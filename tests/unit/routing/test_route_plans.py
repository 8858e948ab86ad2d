"""Tests the commands and transactions that take HAProxy and Traefik from one route table to another."""

import random

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.routing import traefik_plan
from kvstore.services.routing.haproxy.pool_plan import plan_map, split_states

PATHS = ("", "/a", "/a/b")
ROUTES = [parse_route(host + path) for host in ("x.test", "*.test") for path in PATHS]


def tables():
    """Returns pairs of random route tables."""
    rng = random.Random(1)

    def table():
        return RouteTable(Claim(rng.choice("pqrstu"), route, 1) for route in ROUTES if rng.random() < 0.5)

    return [(table(), table()) for _ in range(200)]


def test_a_request_goes_to_its_old_or_new_service_after_every_haproxy_command():
    for old, new in tables():
        entries = {f"{route}/": service for route, service in old.owners.items()}
        for command in plan_map(entries, new, {}):
            verb, _, _, key, *value = command.split()
            if verb == "del":
                del entries[key]
            else:
                entries[key] = value[0]
            current = RouteTable(Claim(service, parse_route(key), 1) for key, service in entries.items())
            for path in PATHS:
                assert current.match("x.test", path) in (old.match("x.test", path), new.match("x.test", path))
        assert entries == {f"{route}/": service for route, service in new.owners.items()}


def test_traefik_transactions_are_small_and_never_split_a_router():
    for old, new in tables():
        current, desired = (traefik_plan.all_objects({}, table, ["web"]) for table in (old, new))
        keys = {key: value for fields in current.values() for key, value in fields.items()}
        for batch in traefik_plan.batches(traefik_plan.plan(current, desired), 7):
            assert len(batch) <= 7
            keys = {key: value for key, value in (keys | batch).items() if value is not None}
            for name, fields in traefik_plan.stored_objects(keys, {}).items():
                assert fields in (current.get(name), desired.get(name))
        assert traefik_plan.stored_objects(keys, {}) == desired


def test_each_backend_gets_only_its_own_servers():
    states = split_states("1\n# header\n3 kv-1 1 a\n4 other 1 b", ["kv-1", "kv-2"])
    assert states == {"kv-1": "1\n# header\n3 kv-1 1 a", "kv-2": "1\n# header"}


def test_a_traefik_router_leaves_its_service_before_the_service_gets_another_server():
    def objects(target, **services):
        by_name = {
            name: traefik_plan.service_objects(name, members, {}) for name, members in services.items()
        }
        return traefik_plan.all_objects(by_name, RouteTable([Claim(target, ROUTES[0], 1)]), [])

    old, new = Instance("shop", "old", "old:1"), Instance("shop", "new", "new:1")
    changes = traefik_plan.plan(objects("shop", shop=[old]), objects("pool", shop=[old, new], pool=[old]))
    values = [
        value for change in changes for key, value in change.items() if key.endswith(("/url", "/service"))
    ]
    assert values == ["http://old:1", "_kv-pool", "http://new:1"]


def test_only_the_copies_among_the_extra_keys_of_a_traefik_pool_are_managed():
    prefix = traefik_plan.service_prefix("shop--0123456789")
    revisions = {prefix + "loadbalancer/passhostheader": 5, prefix + "copy": 5, prefix + "own": 6}
    stored = traefik_plan.stored_objects(dict.fromkeys(revisions, ""), revisions)
    assert revisions.keys() - stored[prefix].keys() == {prefix + "own"}
