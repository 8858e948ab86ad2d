"""Decides which instances receive the requests of a route. Every router and every report uses this decision. Pure.

An instance is *usable* if it is ready, not drained, and has a weight above 0 (Instance.is_usable). It is a *standby* if
a traffic split gives it 0% (has_share()). The *candidates* of a route are usable instances of its owner:

1. those with a share that list the route;
2. if there are none, those with a share that list the most specific covering route;
3. if there are still none, the standbys, chosen in the same way.

The traffic split and the preferred zone then apply among the candidates. An operator's route counts as listed by every
instance of its owner.

The candidates that get new requests are *live*. A route has the access rules of the first of these that has any:

1. its live instances;
2. its other ready instances, such as standbys, unless a live instance has allow=all;
3. the store's record (route_rules.py), or that of the covering route whose instances stand in.

An instance without rules thus never opens a private route. Only the announcer of an instance with allow=all, or an
operator, deletes the record.
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.catalog.instance import Instance
from kvstore.catalog.route_rules import RouteRules, combined_rules
from kvstore.catalog.routes import Claim, InvalidRoute, Route, RouteTable, parse_route
from kvstore.catalog.shares import TrafficSplit, has_share, weighted


class Candidates(NamedTuple):
    """The instances to which a route leads."""

    instances: Sequence[Instance]
    """The candidates with their effective weights, and the instances that would be candidates if they were usable."""
    standby_ids: frozenset[str]
    """The instances whose weight is 0 only because of the split. A proxy may try them if all candidates fail."""
    is_covered: bool
    """Whether the candidates list only a covering route."""
    stored_rules: RouteRules | None = None
    """The rules that apply if no ready instance has any."""

    @property
    def receivers(self) -> list[Instance]:
        """The instances that receive new requests."""
        return [instance for instance in self.instances if instance.is_usable]

    @property
    def fractions(self) -> dict[str, float]:
        """The fraction of the route's requests that each receiver gets, by ID."""
        receivers = self.receivers
        total = sum(instance.weight for instance in receivers)
        return {instance.id: instance.weight / total for instance in receivers}

    @property
    def rules(self) -> RouteRules | None:
        """The rules that every request of the route must satisfy, or None if the route is public."""
        live = self.receivers
        if rules := combined_rules(live):
            return rules
        if any(instance.allows_all for instance in live):
            return self.stored_rules
        ready = [instance for instance in self.instances if instance.is_ready]
        # Without a ready instance, only visitors who may be served later are held.
        draining = [] if ready else [instance for instance in self.instances if instance.is_serving]
        return combined_rules(ready) or self.stored_rules or combined_rules(draining)


def route_candidates(
    route: Route,
    table: RouteTable,
    instances: Sequence[Instance],
    split: TrafficSplit | None,
    zone: str = "",
) -> Candidates:
    """Returns the candidates of a route in a table, given the instances and the split of its owner."""
    chosen = candidates(route if table.is_announced(route) else None, instances, split, zone)
    return with_stored_rules(chosen, route, table.stored_rules.get(table.owner(route), {}))


def with_stored_rules(chosen: Candidates, route: Route, stored: Mapping[str, RouteRules]) -> Candidates:
    """Returns the candidates of a route together with its rules from `stored`, which has those of its owner."""
    if not stored:
        return chosen
    covering = covering_routes(route)
    rank = max(
        (_listing_rank(one, covering) or 0 for one in chosen.instances if chosen.is_covered), default=0
    )
    return chosen._replace(stored_rules=next(filter(None, map(stored.get, covering[: rank + 1])), None))


def candidates(
    route: Route | None, instances: Sequence[Instance], split: TrafficSplit | None, zone: str = ""
) -> Candidates:
    """Returns the candidates of an announced route, or of the whole service if `route` is None. `instances` belong to
    one service and have their announced weights. Drained instances must have the state DRAINING. The result lacks the
    stored rules, which route_candidates() adds."""
    best_rank = 0
    if route is not None and not _is_listed_by_all(route, instances):
        covering = covering_routes(route)
        ranked = [(one, rank) for one in instances if (rank := _listing_rank(one, covering)) is not None]
        ready = [(not has_share(one, split), rank) for one, rank in ranked if one.is_usable]
        _, best_rank = min(ready, default=(False, 0))
        instances = [one for one, rank in ranked if rank <= best_rank]
    if split is None:
        return Candidates(in_zone(instances, zone), frozenset(), best_rank > 0)
    adjusted = weighted(instances, split)
    standby_ids = frozenset(old.id for old, new in zip(instances, adjusted) if old.weight and not new.weight)
    return Candidates(in_zone(adjusted, zone), standby_ids, best_rank > 0)


def listed_routes(service: str, instances: Sequence[Instance]) -> RouteTable:
    """Returns a table in which a service owns the routes that its instances list."""
    claims = []
    for text in {route for instance in instances for route in instance.routes}:
        with contextlib.suppress(InvalidRoute):  # Any client may have written the instance.
            claims.append(Claim(service, parse_route(text), 0, is_announced=True))
    return RouteTable(claims)


def covering_routes(route: Route) -> list[str]:
    """Returns a route, followed by the routes that match all of its requests, in order of precedence."""
    paths = [route.path]
    while paths[-1]:
        paths.append(paths[-1].rpartition("/")[0])
    hosts = [route.host] if route.is_wildcard else [route.host, f"*.{route.host.partition('.')[2]}"]
    return [host + path for host in hosts for path in paths]


def listed_path(instance: Instance, route: Route) -> str:
    """Returns the path of the route that makes an instance a candidate of `route`."""
    covering = covering_routes(route)
    _, slash, path = covering[_listing_rank(instance, covering) or 0].partition("/")
    return slash + path


def _is_listed_by_all(route: Route, instances: Sequence[Instance]) -> bool:
    """Returns whether every instance lists the route, which is usual and much cheaper to test than to rank them."""
    text = str(route)
    return not [one for one in instances if text not in one.routes]


def _listing_rank(instance: Instance, covering: Sequence[str]) -> int | None:
    """Returns the index of the first of covering_routes() that an instance lists, or None if it lists none of them."""
    if instance.serves_all_routes:
        return 0
    for rank, route in enumerate(covering):
        if route in instance.routes:
            return rank
    return None


def in_zone(instances: Sequence[Instance], zone: str) -> Sequence[Instance]:
    """Returns the zone's instances if one of them is ready with a weight above 0, and otherwise all instances.

    The zone's total weight is ignored, so its last instance gets all of the zone's traffic. Draining instances are
    always included, because they get no new requests.
    """
    if not zone or not any(one.zone == zone and one.is_usable for one in instances):
        return instances
    return [instance for instance in instances if instance.zone == zone or not instance.is_ready]
