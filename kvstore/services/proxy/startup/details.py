"""Tells the supervisor what only the proxy knows, for `kvctl status`: which sites it serves even without the store,
what their visitors get, and which instances it cannot use."""

import heapq
import json

from kvstore.catalog import address_guard
from kvstore.catalog.instance import Instance
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.shared.part_details import RecentResponses
from kvstore.shared.system.heartbeat import DETAILS_BYTES_MAX

ENTRIES_MAX = 1000
"""The number of routes and names above which nothing is reported, because requests wait while the report is built."""
SERVICES_MAX, INSTANCES_MAX, CAUSE_LENGTH_MAX = 100, 80, 120
"""These limits keep the failures within the half of DETAILS_BYTES_MAX that the sites leave."""


def recent_responses(proxy: BuiltinProxy, now: float) -> dict[str, RecentResponses]:
    """Returns the numbers of recent requests and failures, and the latest cause, of the services that had requests.
    If there are too many to report, those with the most failures come first."""
    counts = [
        (name, *one.responses.recent(now)) for name, one in proxy.services.items() if one.responses.count
    ]
    worst = heapq.nlargest(SERVICES_MAX, (row for row in counts if row[1]), key=lambda row: (row[2], row[1]))
    return {
        name: RecentResponses(
            count, failed, proxy.services[name].responses.cause[:CAUSE_LENGTH_MAX] if failed else ""
        )
        for name, count, failed in worst
    }


def unusable_instances(proxy: BuiltinProxy) -> dict[str, str]:
    """Returns why the proxy cannot use an instance, by its key. Tests again whether such an instance is unreachable."""
    problems: dict[str, str] = {}
    for upstream in proxy.upstreams:
        problem = upstream.loop_problem()
        if not problem and upstream.is_unreachable():
            upstream.recheck()
            problem = (
                f"the proxy of this host cannot connect to {upstream.instance.address}; check the firewall"
            )
        if problem:
            problems[upstream.instance.key.decode()] = problem
            if len(problems) == INSTANCES_MAX:
                break
    return problems


def served_sites(proxy: BuiltinProxy) -> dict[str, list[str]] | None:
    """Returns the names of the instances that can serve each route, or None if there are too many to report."""
    sites, count = {}, 0
    for route, owner in proxy.routes.owners.items() if proxy.routes else ():
        service = proxy.services.get(owner)
        upstreams = service.balancer.by_id if service else {}
        count += 1 + len(upstreams)
        if count > ENTRIES_MAX:
            return None
        receivers = service.listings.audience(route).candidates.receivers if service else []
        usable = (one for one in receivers if _is_usable(one) and not upstreams[one.id].loop_problem())
        sites[str(route)] = sorted(instance.name or instance.id for instance in usable)
    return sites if len(json.dumps(sites)) < DETAILS_BYTES_MAX // 2 else None


def _is_usable(instance: Instance) -> bool:
    return not instance.is_https and not address_guard.is_stale(instance)
