"""Tells the supervisor which sites the proxy serves, so that `kvctl status` knows them without the store."""

from __future__ import annotations

import json

from kvstore.services.routing.builtin.proxy import BuiltinProxy
from kvstore.shared.instance import Instance
from kvstore.shared.system import address_guard
from kvstore.shared.system.heartbeat import DETAILS_BYTES_MAX

ENTRIES_MAX = 1000
"""The number of routes and names above which nothing is reported, because requests wait while the report is built."""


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
