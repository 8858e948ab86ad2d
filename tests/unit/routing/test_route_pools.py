"""Invariant: in every proxy, an announced route leads to exactly the ready instances that list it, and to those that
list no route and are not containers. An operator's route leads to all ready instances of its service."""

import random

import pytest

from kvstore.services.routing.builtin.connection import Connection
from kvstore.services.routing.builtin.headers import Peer
from kvstore.services.routing.builtin.listings import Listings
from kvstore.services.routing.builtin.messages import Request
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.route_pools import RoutePools, pool_name
from kvstore.services.routing.template import TemplateUpdater
from kvstore.services.routing.template_rendering import as_template_instances, variables
from kvstore.shared.instance import Instance, State
from kvstore.shared.routes import parse_route
from kvstore.shared.shares import TrafficSplit, weighted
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
                    name=rng.choice(["", "container"]),
                )
                for number, state in enumerate(
                    rng.choices([State.READY, State.DRAINING], [4, 1], k=rng.randrange(4))
                )
            ]
            directory.services = {name: members for name, members in directory.services.items() if members}
            changed = {service}
        if rng.random() < 0.5:
            route, owner = rng.choice(ROUTES), rng.choice([service, service, ""])
            announced = {route} if owner and rng.random() < 0.8 else set()
            directory.routes = directory.routes.with_owners({route: owner}, announced)
        yield directory, changed


def expected(directory, route):
    return {
        one.key
        for one in directory.services.get(directory.routes.owner(route), ())
        if one.is_ready
        and (
            str(route) in one.routes
            or not (one.routes or one.name)
            or not directory.routes.is_announced(route)
        )
    }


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
            assert {one.key for one in known.get(name, ()) if one.is_ready} == expected(directory, route)
            assert derived.pools.get(name, name) == directory.routes.owner(route)
        assert derived.pools.keys() <= set(derived.routes.owners.values())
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


@pytest.mark.parametrize("seed", range(scaled(10)))
def test_built_in_proxy_excludes_the_other_instances(seed):
    listings = {
        name: Listings(name, lambda route: not directory.routes.is_announced(route), 10, 0)
        for name in SERVICES
    }
    for directory, changed in history(seed):
        for name in changed:
            listings[name].update(directory.services.get(name, ()), 0)
        for route, name in directory.routes.items():
            excluded_ids = listings[name].audience(route).excluded_ids
            ready = [one for one in directory.services.get(name, ()) if one.is_ready]
            assert {one.key for one in ready if one.id not in excluded_ids} == expected(directory, route)


def test_options_and_gaps_follow_the_instances_that_list_the_route():
    landing, app = instance("firm", 1, ROUTES[:1], redirect_to="b.example"), instance("firm", 2, ROUTES[1:2])
    listings = Listings("firm", lambda route: False, 10, 0)
    listings.update([landing, app], 5)
    assert listings.audience(ROUTES[1]).options is None
    listings.update([landing], 7)
    assert listings.audience(ROUTES[1]).options is None and listings.audience(ROUTES[0]).options is not None
    assert [listings.unlisted_since(route) for route in ROUTES] == [float("inf"), 7, 0]


def test_a_route_has_no_gap_while_a_replica_without_routes_is_ready():
    lister, replica = instance("shop", 1, ROUTES), instance("shop", 2, [])
    listings, gaps = Listings("shop", lambda route: False, 10, 0), []
    for now, instances in enumerate([[lister, replica], [replica], []]):
        listings.update(instances, now)
        gaps.append(listings.unlisted_since(ROUTES[0]))
    assert gaps == [float("inf"), float("inf"), 2]


def pooled(instances, **options):
    """Returns the directory that an external proxy gets if the service of these instances announces all routes."""
    passed, directory = [], Directory({"shop": instances})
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
async def test_standbys_serve_only_the_routes_that_no_other_instance_can(always):
    old, new = instance("shop", 1, ROUTES[:1]), instance("shop", 2, ROUTES[:2], tags=("v2",))
    split = weighted([old, new, instance("shop", 3, ROUTES, weight=0)], TrafficSplit("v2", 0))
    converted = []
    as_template_instances(converted.extend)(split)
    for instances in (split, converted):
        assert receivers(pooled(instances, always=always)) == [["i1"], ["i2"], []]


def test_templates_see_pools_only_through_the_fields_that_name_them():
    landing, app = instance("shop", 1, ROUTES[:1]), instance("shop", 2, ROUTES[1:2])
    given = variables(pooled([landing, app], always=TemplateUpdater.has_pool_per_route), ())
    assert given["services"] == {"shop": [landing, app]} and given["instances"] == [landing, app]
    assert {str(route): (route.service, route.pool, route.instances) for route in given["routes"]} == {
        str(route): ("shop", pool_name("shop", route), members)
        for route, members in zip(ROUTES, [[landing], [app], []])
    }


async def test_sessions_on_routes_with_different_instances_do_not_displace_each_other():
    instances = [instance("shop", number, [ROUTES[number % 2]], sticky=True) for number in range(4)]
    listings, request, jar = Listings("shop", lambda route: False, 10, 0), Request(Connection()), {}

    def bind(route, instance_id):
        header = listings.audience(route).options.cookie_header(
            instance_id, request, Peer("", b"http", False)
        )
        name, _, value = header.split()[1].rstrip(b";").partition(b"=")
        jar[name] = value
        request.headers[b"cookie"] = b"; ".join(b"%b=%b" % cookie for cookie in jar.items())

    def session(route):
        return listings.audience(route).options.sticky_id(request)

    listings.update(instances[::2], 0)
    bind(ROUTES[0], "i0")
    listings.update(instances, 1)
    bind(ROUTES[1], "i1")
    assert (session(ROUTES[0]), session(ROUTES[1])) == ("i0", "i1")
    bind(ROUTES[0], "i2")
    assert (session(ROUTES[0]), session(ROUTES[1])) == ("i2", "i1")
