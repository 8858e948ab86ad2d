"""Invariant: in every proxy, an announced route leads to exactly the ready instances that list it, and an operator's
route leads to all ready instances of its service."""

import random

import pytest

from kvstore.services.routing.builtin.listings import Listings
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.proxy_updater import in_zone
from kvstore.services.routing.route_pools import RoutePools
from kvstore.shared.instance import Instance, State
from kvstore.shared.routes import parse_route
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
                instance(service, number, rng.sample(ROUTES, rng.choice([0, 1, 2, 3, 3])), state=state)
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
        if one.is_ready and (str(route) in one.routes or not directory.routes.is_announced(route))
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


def test_another_zone_serves_a_route_that_the_own_zone_does_not_list():
    local, replica = (
        instance("shop", 1, ROUTES[:1], zone="here"),
        instance("shop", 2, ROUTES[:1], zone="there"),
    )
    other = instance("shop", 3, ROUTES[1:], zone="there")
    assert in_zone([local, replica, other], "here") == [local, other]
