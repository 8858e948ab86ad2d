"""Builds the reports about routes that the Services page shows, with the functions that routers and kvctl use. Pure.

The reports are JSON objects, which files/route-report.js describes. They name the kind of an access rule, but contain
no address list and no password hash.
"""

from collections.abc import Sequence
from typing import Any, Final

from kvstore.catalog.candidates import Candidates, candidates, listed_routes, route_candidates
from kvstore.catalog.instance_table import InstanceTable, Item
from kvstore.catalog.route_summary import access_of
from kvstore.catalog.routes import ROUTES_ROOT, claims_prefix, read_table
from kvstore.catalog.shares import TrafficSplit, has_share, share_key
from kvstore.catalog.shifts import (
    needs_weights,
    router_refusal,
    shift_refusal,
    shift_warnings,
    split_deviation,
)
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.pb.readiness_pb2 import Router

WORK_MAX: Final = 100_000
"""The limit on the number of routes in a report, multiplied by the number of instances. It takes about a second."""

type Report = dict[str, Any]


def claims_report(claim_kvs: Sequence[KeyValue]) -> Report:
    """Returns the report about all services."""
    table, _ = read_table(claim_kvs)
    claims = [
        {"service": service, "route": str(route), "owner": owner}
        for route, owner in sorted(table.items(), key=lambda item: str(item[0]))
        for service in (owner, *table.conflicts.get(route, ()))
    ]
    return {"claims": claims}


class StoredService:
    """The instances, the traffic split and the routes of one service."""

    def __init__(
        self, name: str, kvs: Sequence[KeyValue], claim_kvs: Sequence[KeyValue], *, has_all_claims: bool
    ) -> None:
        """`kvs` are the keys under the service's prefix, and `claim_kvs` are those under ROUTES_ROOT that the user may
        read. If those lack the service's claims, it is assumed to own the routes that it lists, as kvctl assumes."""
        self._name = name
        self._stored = InstanceTable()
        self._stored.apply(Item(kv.key, kv.value) for kv in kvs)
        self._instances = [instance for _, instance in self._stored]
        self._split = self._stored.shares.get(name)
        self._warnings = shift_warnings(self._instances, self._split, self._split) if self._instances else []
        split_key = share_key(name)
        self._split_revision = next((kv.mod_revision for kv in kvs if kv.key == split_key), 0)
        own_prefix = claims_prefix(name)
        own = {_without_service(kv.key) for kv in claim_kvs if kv.key.startswith(own_prefix)}
        if own or has_all_claims:
            self._table, _ = read_table(kv for kv in claim_kvs if _without_service(kv.key) in own)
        else:
            self._table = listed_routes(name, self._instances)

    def report(self) -> Report:
        """Returns who receives the requests of each route. Routes with the same outcome form one group."""
        table, instances, split = self._table, self._instances, self._split
        routes = sorted((route for route, owner in table.items() if owner == self._name), key=str)
        count = max(1, WORK_MAX // max(1, len(instances)))
        groups: dict[str, Report] = {}
        for route in routes[:count]:
            group = self._outcome(route_candidates(route, table, instances, split))
            groups.setdefault(repr(group), group | {"routes": []})["routes"].append(str(route))
        return {
            "groups": [*groups.values()]
            or [self._outcome(candidates(None, instances, split)) | {"routes": []}],
            "omitted": len(routes[count:]),
            "split": self._split_report(),
            "warnings": self._warnings,
        }

    def verdict(self, split: TrafficSplit, routers: Sequence[Router]) -> Report:
        """Returns why `kvctl services shift` would refuse a new split, or "", together with the present split."""
        undrained = [instance for instance in self._instances if instance.key not in self._stored.drained]
        refusal = shift_refusal(undrained, self._split, split)
        if not refusal and needs_weights(self._split, split):
            refusal = router_refusal(routers, is_routed=bool(self._table.route_count(self._name)))
        return {"refusal": refusal, "split": self._split_report()}

    def _outcome(self, chosen: Candidates) -> Report:
        receivers = chosen.receivers
        warning = split_deviation(receivers, self._instances, self._split)
        if not receivers:
            warning = "no instance receives requests"
        elif not (warning or self._warnings) and not any(
            has_share(instance, self._split) for instance in receivers
        ):
            warning = "instances that the split excludes receive all requests, because no other instance can"
        return {
            "fractions": chosen.fractions,
            "access": str(access_of(chosen) or ""),
            "warning": warning,
        }

    def _split_report(self) -> Report:
        report: Report = {"revision": self._split_revision}
        if self._split is not None:
            excludes = any(one.weight and not has_share(one, self._split) for one in self._instances)
            return report | {"tag": self._split.tag, "percent": self._split.percent, "excludes": excludes}
        return report | {"problem": self._stored.invalid.get(share_key(self._name), "")}


def _without_service(key: bytes) -> bytes:
    return key[len(ROUTES_ROOT) :].partition(b"/")[2]
