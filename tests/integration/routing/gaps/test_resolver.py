"""Each row of the resolver's table, with exact times. The proxy starts at 0, and holds requests for 20 s."""

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.proxy.balance import LoadBalancer
from kvstore.services.proxy.ejection import EjectionPolicy
from kvstore.services.proxy.holding.resolver import Failure, Forward, Hold, Reject, Resolver
from kvstore.services.proxy.listings import Listings
from kvstore.services.proxy.own_ports import OwnPorts
from kvstore.services.proxy.upstreams import Timeouts, Upstream

SHOP, API = "shop.example", "shop.example/api"
HOLD_S = 20.0


def set_routes(resolver, now, *routes):
    resolver.set_routes(RouteTable(Claim("web", parse_route(route), 1, True) for route in routes), now)


def set_instances(resolver, now, **routes):
    instances = [Instance("web", name, "127.0.0.1:1", routes=(route,)) for name, route in routes.items()]
    resolver.listings["web"].update(instances, None, now)


def site(**routes):
    resolver = Resolver("", HOLD_S, 0.0)
    balancer = LoadBalancer(lambda one: Upstream(one, Timeouts(), OwnPorts()), EjectionPolicy())
    resolver.listings["web"] = Listings("web", balancer, lambda route: False, HOLD_S, resolver.initial)
    set_instances(resolver, 1.0, **routes)
    set_routes(resolver, 1.0, *routes.values())
    return resolver


def resolve(resolver, now, previous=None, held_since=None):
    return resolver.resolve(SHOP, "/api", held_since or now, previous, now)


def summary(step):
    if isinstance(step, Hold):
        return f"hold until {step.until:g}"
    return str(step.route) if isinstance(step, Forward) else step.status


async def test_a_request_waits_for_the_routes_and_then_gets_404():
    resolver = Resolver("", HOLD_S, 0.0)
    assert [summary(resolve(resolver, now)) for now in (5, 20)] == ["hold until 20", 503]
    set_routes(resolver, 6.0)
    assert summary(resolve(resolver, 7)) == 404


async def test_an_empty_route_is_held_from_the_loss_of_its_last_instance():
    resolver = site(a=SHOP)
    set_instances(resolver, 100.0)
    failure = Failure(resolve(resolver, 105))
    assert [summary(resolve(resolver, now, failure)) for now in (105, 120)] == ["hold until 120", 503]
    assert summary(resolve(resolver, 105, failure, held_since=90)) == "hold until 110"


async def test_a_refusing_route_is_tried_every_second():
    resolver, refusal = site(a=SHOP), Reject("web", 502, "reset")
    failure = Failure(resolve(resolver, 100), refusal, since=100.0)
    steps = [summary(resolve(resolver, now, failure)) for now in (100, 119.5, 120)]
    assert steps == ["hold until 101", "hold until 120", 502]


async def test_a_restarting_route_goes_to_its_cover_when_the_time_is_up():
    resolver = site(a=SHOP, b=API)
    set_instances(resolver, 100.0, a=SHOP)
    assert [summary(resolve(resolver, now)) for now in (105, 120)] == ["hold until 120", API]
    # The cover gets the request even if an attempt was handed back because of the restart.
    assert summary(resolve(resolver, 120, Failure(Forward("web", parse_route(API))))) == API


async def test_a_covered_route_waits_for_a_starting_instance():
    resolver = site(a=SHOP, b=API)
    set_instances(resolver, 100.0, c=SHOP)
    assert summary(resolve(resolver, 105)) == API
    resolver.starting_routes = {"web": {API}}
    assert [summary(resolve(resolver, now)) for now in (105, 120)] == ["hold until 106", API]
    assert summary(resolve(resolver, 105).if_full) == API


async def test_a_moved_route_is_unknown_when_the_time_is_up():
    resolver = site(a=API)
    set_instances(resolver, 100.0)
    set_routes(resolver, 110.0)
    assert summary(resolve(resolver, 111)) == "hold until 112"
    assert summary(resolve(resolver, 115, held_since=95)) == 503
    assert summary(resolve(resolver, 120)) == 404


async def test_a_failure_does_not_count_against_another_route():
    resolver = site(a=SHOP)
    failure = Failure(resolve(resolver, 100), Reject("web", 503, "refused"), since=50.0)
    set_instances(resolver, 101.0, a=SHOP, b=API)
    set_routes(resolver, 101.0, SHOP, API)
    assert summary(resolve(resolver, 102, failure)) == API


async def test_a_request_that_failed_under_the_previous_owner_waits_for_a_starting_instance():
    resolver = site(a=SHOP, b=API)
    set_instances(resolver, 100.0, c=SHOP)
    resolver.starting_routes = {"web": {API}}
    failure = Failure(Forward("api", parse_route(API)), Reject("api", 502, "reset"), since=100.0)
    assert summary(resolve(resolver, 101, failure)) == "hold until 102"
