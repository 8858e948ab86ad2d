"""Invariant: in every external proxy, a route leads to exactly its candidates."""

import random
from types import SimpleNamespace

import dns.message
import pytest

from kvstore.catalog.candidates import route_candidates
from kvstore.catalog.instance import Instance, State
from kvstore.catalog.routes import parse_route
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.routing import route_pools
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.dns_directory import DirectoryZone
from kvstore.services.routing.host_names import identifier
from kvstore.services.routing.route_pools import RoutePools, pool_name
from kvstore.services.routing.template import TemplateUpdater
from kvstore.services.routing.template_rendering import variables
from tests.support.depth import scaled

SERVICES = ("shop", "blog")
ROUTES = [parse_route(text) for text in ("a.example", "a.example/api", "*.example")]


def instance(service, number, routes, **fields):
    return Instance(service, f"i{number}", f"10.0.0.{number}:80", routes=tuple(map(str, routes)), **fields)


def history(seed):
    """Yields a directory and its changed services after each of a seeded sequence of changes."""
    rng, directory = random.Random(seed), Directory()
    for _ in range(60):
        service, changed = rng.choice(SERVICES), set()
        if rng.random() < 0.6:
            directory.services[service] = [
                instance(
                    service,
                    number,
                    rng.sample(ROUTES, rng.choice([0, 1, 2, 3, 3])),
                    state=state,
                    listed_routes_only=rng.random() < 0.5,
                    tags=rng.choice([(), ("v2",)]),
                )
                for number, state in enumerate(
                    rng.choices([State.READY, State.DRAINING], [4, 1], k=rng.randrange(4))
                )
            ]
            directory.services = {name: members for name, members in directory.services.items() if members}
            directory.splits[service] = TrafficSplit("v2", rng.choice([0, 30, 100]))
            changed = {service}
        if rng.random() < 0.5:
            route, owner = rng.choice(ROUTES), rng.choice([service, service, ""])
            announced = {route} if owner and rng.random() < 0.8 else set()
            directory.routes = directory.routes.with_owners({route: owner}, announced)
        yield directory, changed


def expected(directory, route):
    owner = directory.routes.owner(route)
    instances, split = directory.services.get(owner, ()), directory.splits.get(owner)
    return route_candidates(route, directory.routes, instances, split).receivers


@pytest.mark.parametrize("always", [False, True])
@pytest.mark.parametrize("seed", range(scaled(10)))
def test_external_proxy_that_applies_only_the_changes_has_the_right_instances(seed, always):
    known, passed = {}, []

    def apply(derived, changed):
        known.update({name: derived.services.get(name, ()) for name in changed})
        passed.append(derived)

    pools = RoutePools(apply, always=always)
    for directory, changed in history(seed):
        pools.update(directory, changed)
        derived = passed.pop()
        assert derived.routes.owners.keys() == directory.routes.owners.keys()
        for route, name in derived.routes.items():
            assert [one for one in known.get(name, ()) if one.is_ready and one.weight] == expected(
                directory, route
            )
            assert derived.pools.get(name, name) == directory.routes.owner(route)
        assert always or derived.pools.keys() <= set(derived.routes.owners.values())
        assert {name for name in known if known[name]} == derived.services.keys()
        assert sorted(one.key for one in derived.instances) == sorted(one.key for one in directory.instances)


def test_replicas_need_no_pool_and_no_new_table():
    passed = []
    pools, directory = RoutePools(lambda derived, changed: passed.append(derived.routes)), Directory()
    directory.routes = directory.routes.with_owners(dict.fromkeys(ROUTES, "shop"), set(ROUTES))
    for count in (0, 1, 2, 0):
        directory.services["shop"] = [instance("shop", number, ROUTES) for number in range(count)]
        pools.update(directory, {"shop"})
    assert set(passed[0].owners.values()) == {"shop"} and all(table is passed[0] for table in passed)


def pooled(instances, split=None, **options):
    """Returns the directory that an external proxy gets if the service of these instances announces all routes."""
    passed, directory = [], Directory({"shop": instances}, splits={"shop": split} if split else {})
    directory.routes = directory.routes.with_owners(dict.fromkeys(ROUTES, "shop"), set(ROUTES))
    RoutePools(lambda derived, changed: passed.append(derived), **options).update(directory, {"shop"})
    return passed[0]


def receivers(derived):
    """Returns the IDs of the instances that get the requests of each route."""
    members = (derived.services.get(derived.routes.owner(route), ()) for route in ROUTES)
    return [[one.id for one in instances if one.weight] for instances in members]


@pytest.mark.parametrize("always", [False, True])
def test_another_zone_serves_only_the_routes_that_the_own_zone_does_not_list(always):
    local, remote = instance("shop", 1, ROUTES[:1], zone="here"), instance("shop", 2, ROUTES, zone="there")
    derived = pooled([local, remote], always=always, zone="here")
    assert receivers(derived) == [["i1"], ["i2"], ["i2"]]
    assert derived.services["shop"] == [local]


@pytest.mark.parametrize("always", [False, True])
def test_standbys_serve_only_the_routes_that_no_other_instance_can(always):
    old, new = instance("shop", 1, ROUTES[:1]), instance("shop", 2, ROUTES, tags=("v2",))
    assert receivers(pooled([old, new], TrafficSplit("v2", 0), always=always)) == [["i1"], ["i1"], ["i2"]]


def test_templates_see_pools_only_through_the_fields_that_name_them():
    landing, app = instance("shop", 1, ROUTES[:1]), instance("shop", 2, ROUTES[1:2])
    given = variables(pooled([landing, app], always=TemplateUpdater.has_pool_per_route), ())
    assert given["services"] == {"shop": [landing, app]} and given["instances"] == [landing, app]
    assert {str(route): (route.service, route.pool, route.instances) for route in given["routes"]} == {
        str(route): ("shop", pool_name("shop", route), members)
        for route, members in zip(ROUTES, [[landing], [app], []])
    }


def test_a_pool_precedes_its_route_and_outlives_it(monkeypatch):
    host, path, _ = ROUTES
    passed, directory = [], Directory()
    pools = RoutePools(lambda derived, changed: passed.append(derived), always=True)

    def members(now, owner, *instances):
        monkeypatch.setattr(route_pools, "time", SimpleNamespace(monotonic=lambda: now))
        directory.services["shop"] = instances
        directory.routes = directory.routes.with_owners({path: owner}, {path} if owner else set())
        pools.update(directory, {"shop"})
        return list(passed[-1].services.get(pool_name("shop", path), ()))

    old, new, unrelated = (
        instance("shop", 1, [path]),
        instance("shop", 2, [host]),
        instance("shop", 3, ["b.test", "?"]),
    )
    for now, owner in enumerate(["blog", "shop", "blog"]):
        assert members(now, owner, old, unrelated) == [old]
    assert members(1000, "", new, unrelated) == [new]
    assert members(999 + route_pools.FORMER_POOL_S, "", new) == [new]
    assert members(1001 + route_pools.FORMER_POOL_S, "", new) == []
    assert pool_name("shop", path) not in passed[-1].pools


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(3)))
def test_dns_gives_a_candidate_one_resolvable_target_on_all_routes(seed):
    zone = DirectoryZone("kv", ttl_s=0, random=random.Random(seed))
    pools = RoutePools(zone.update, always=True)

    def ask(name, kind):
        reply = zone.answer(dns.message.make_query(name, kind).to_wire(), "127.0.0.1", True)
        return [record for records in dns.message.from_wire(reply).answer for record in records]

    for directory, changed in history(seed):
        pools.update(directory, changed)
        for route, service in directory.routes.items():
            name = pool_name(service, route) if directory.routes.is_announced(route) else service
            targets = [record.target for record in ask(f"{identifier(name)}._id.kv", "SRV")]
            assert {str(target.parent()) for target in targets} <= {f"{identifier(service)}._id.kv."}
            assert {f"{ask(target, 'A')[0]}:80" for target in targets} == {
                one.address for one in expected(directory, route)
            }
