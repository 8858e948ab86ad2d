"""Assembles the report from the facts. Pure."""

from collections import defaultdict
from typing import Any

from kvstore.catalog.instance import Instance, State
from kvstore.catalog.routes import Route
from kvstore.services.certificates.plain_hosts import https_hosts
from kvstore.up.report.access import bypass_problems, unclaimed_rules_warnings
from kvstore.up.report.backup import backup
from kvstore.up.report.certificates import add_certificate
from kvstore.up.report.cluster import cluster_problems, cluster_warnings, part_entry
from kvstore.up.report.containers import add_containers
from kvstore.up.report.entries import REMOVED, SECTIONS, Entry
from kvstore.up.report.facts import Facts, valid_routes
from kvstore.up.report.instances import service_entry
from kvstore.up.report.proxy import add_traffic, correct_by_proxy
from kvstore.up.report.sites import site_entry


def build(facts: Facts, now_ms: int) -> dict[str, Any]:
    """Returns the report as a JSON object, which has a list of entries for each of SECTIONS."""
    by_service: dict[str, list[Instance]] = defaultdict(list)
    by_route: dict[Route, list[Instance]] = defaultdict(list)
    for instance in facts.instances:
        by_service[instance.service].append(instance)
        for route in valid_routes(instance.routes):
            by_route[route].append(instance)
    sites, shown_services, certified = {}, set(), set()
    if facts.routes is not None:
        hosts = set(https_hosts(facts.routes, facts.instances))
        certified = {route for route in facts.routes.owners if route.host in hosts}
        for route in {*facts.routes.owners, *by_route}:
            owner = facts.routes.owners.get(route, "")
            sites[route] = site_entry(route, facts.routes, by_service.get(owner, []), by_route[route], facts)
            shown_services.add(owner)
    containers = [] if facts.is_store_working else correct_by_proxy(sites, facts)
    for route in certified:
        if sites[route].state != REMOVED:
            add_certificate(sites[route], route, facts, now_ms)
    containers += add_containers(facts, sites)
    if facts.routes is not None:
        add_traffic(sites, facts.routes, facts.proxy.responses)
    rejected = {entry.name for entry in containers if entry.problems}

    def is_shown(instance: Instance) -> bool:
        is_rejected = (
            instance.state is State.FAILED and instance.name in rejected and facts.is_local(instance)
        )
        return is_rejected or any(route in sites for route in valid_routes(instance.routes))

    services = [
        service_entry(name, instances, facts)
        for name, instances in sorted(by_service.items())
        if name not in shown_services and not all(map(is_shown, instances))
    ]
    site_entries = sorted(sites.values(), key=lambda site: site.name)
    sections = [[part_entry(part, facts) for part in facts.parts], site_entries, services, containers]
    snapshots = backup(facts, now_ms)
    problems = [*facts.problems, *cluster_problems(facts), *bypass_problems(facts), *snapshots.problems]
    warnings = [*facts.warnings, *cluster_warnings(facts), *snapshots.warnings]
    if facts.routes is not None:
        warnings += unclaimed_rules_warnings(facts.routes)
    return {
        "ok": not problems and not any(entry.problems for entries in sections for entry in entries),
        "problems": problems,
        "warnings": warnings,
        "backup": snapshots.entry,
        **{name: [*map(Entry.to_json, entries)] for name, entries in zip(SECTIONS, sections, strict=True)},
    }
