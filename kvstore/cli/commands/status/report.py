"""Builds the report that `kvctl status` prints and the console shows. Pure.

Invariant: every route, instance and rejected container appears in the report, and a site that is not served says why.
A *problem* makes the report fail, and a *warning* does not.
"""

from __future__ import annotations

import contextlib
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from kvstore.cli.commands.services.certificates import error_lines, https_hosts, is_in_use
from kvstore.services.certificates.records import Records
from kvstore.services.certificates.status import status_of
from kvstore.services.readiness.docker.containers import NO_ADDRESS
from kvstore.shared.instance import Instance, State, format_time
from kvstore.shared.routes import InvalidRoute, Route, RouteTable, parse_route

SERVED, NOT_SERVED, REMOVED, UNKNOWN = "served", "not served", "removed", "unknown"
SECTIONS = ("parts", "sites", "services", "containers")
LOG = "`docker logs kvstore` or `journalctl -u kvstore-up`"
EXPIRY_WARNING_MS = 14 * 86_400_000
"""The time before its expiry from which a supplied certificate, which is not renewed automatically, gets a warning."""


@dataclass
class Facts:
    """What the supervisor and the store have reported. `problems` and `warnings` say what could not be read."""

    parts: list[dict[str, Any]] = field(default_factory=list)  # in the format of up/status.py
    is_stopped: bool = False  # whether this host has a `kvctl up` that does not run, or not yet
    routes: RouteTable | None = None
    instances: list[Instance] = field(default_factory=list)
    unreadable_services: set[str] = field(default_factory=set)
    certificates: Records | None = None
    alarms: set[str] = field(default_factory=set)  # the kinds of the active ones
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def part(self, name: str) -> dict[str, Any]:
        """Returns a part's state together with its details, or {} if the part is unknown."""
        return next((part["details"] | part for part in self.parts if part["name"] == name), {})


@dataclass
class Entry:
    """One row of the report."""

    name: str
    state: str
    summary: str = ""
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def fail(self, problem: str) -> None:
        self.state = NOT_SERVED
        self.problems.append(problem)


def build(facts: Facts, now_ms: int) -> dict[str, Any]:
    """Returns the report as a JSON object, which has a list of entries for each of SECTIONS."""
    by_service: dict[str, list[Instance]] = defaultdict(list)
    by_route: dict[Route, list[Instance]] = defaultdict(list)
    for instance in facts.instances:
        by_service[instance.service].append(instance)
        for route in _valid(instance.routes):
            by_route[route].append(instance)
    sites, shown_services = {}, set()
    if facts.routes is not None:
        certified = set(https_hosts(facts.routes, facts.instances))
        for route in sorted({*facts.routes.owners, *by_route}, key=str):
            owner = facts.routes.owners.get(route, "")
            sites[route] = site = _site(route, owner, by_service.get(owner, []), by_route[route], facts)
            shown_services.add(owner)
            if owner and site.state != REMOVED and route.host in certified:
                _add_certificate(site, route, facts, now_ms)
    containers = list(_add_containers(facts.part("announcer").get("containers", ()), sites))
    rejected = {entry.name for entry in containers if entry.problems}

    def is_shown(instance: Instance) -> bool:
        is_rejected = instance.state is State.FAILED and instance.name in rejected
        return is_rejected or any(route in sites for route in _valid(instance.routes))

    services = [
        _service(name, instances)
        for name, instances in sorted(by_service.items())
        if name not in shown_services and not all(map(is_shown, instances))
    ]
    sections = [[*map(_part, facts.parts)], [*sites.values()], services, containers]
    problems = [*facts.problems, *_alarm_problems(facts)]
    return {
        "ok": not problems and not any(entry.problems for entries in sections for entry in entries),
        "problems": problems,
        "warnings": facts.warnings,
        **{name: [*map(asdict, entries)] for name, entries in zip(SECTIONS, sections, strict=True)},
    }


def _alarm_problems(facts: Facts) -> list[str]:
    if facts.part("member").get("problem"):  # This host's member reports the alarm itself.
        return []
    return [
        f"the {kind} alarm blocks writes, so no instance can be announced; run `kvctl status` on a member host"
        for kind in sorted(facts.alarms)
    ]


def _valid(routes: Sequence[str]) -> Iterator[Route]:
    for text in routes:
        with contextlib.suppress(InvalidRoute):
            yield parse_route(text)


def _part(part: dict[str, Any]) -> Entry:
    entry = Entry(part["name"], part["state"], f"restarts: {part['restarts']}" if part["restarts"] else "")
    if entry.state != "ready":
        entry.problems.append(
            part["problem"] or f"the {entry.name} is {entry.state}; if this lasts, see {LOG}"
        )
    return entry


def _site(route: Route, owner: str, owned: list[Instance], listing: list[Instance], facts: Facts) -> Entry:
    """Describes a route. `owned` are the instances of its owner, and `listing` are all instances that list it."""
    site = Entry(str(route), SERVED)
    release = f"kvctl services release {shlex.quote(site.name)}"
    if owner in facts.unreadable_services:
        site.state = UNKNOWN
    elif not owned and not listing:
        site.state = REMOVED
        site.warnings.append(
            f"no instance is running; start one, wait for the route to expire, or run `{release}`"
        )
    elif not _add_instances(site, owned):
        site.state = NOT_SERVED
    elif facts.is_stopped or facts.part("proxy").get("state") not in (None, "ready", "failing"):
        site.fail("the proxy of this host is not ready")
    for other in (instance for instance in listing if instance.service != owner):
        if reason := _why_idle(other):
            _add_reason(site, other, reason, is_needed=site.state == NOT_SERVED)
        elif owner:
            site.problems.append(
                f"{_name(other)} gets no requests, because the service {owner} owns the route; change one of the "
                f"routes, or run `{release} --to {other.service}`"
            )
        else:
            site.fail(f"{_name(other)} has not claimed the route; if this lasts, see its announcer's log")
    return site


def _service(name: str, instances: list[Instance]) -> Entry:
    entry = Entry(name, "ready")
    if not _add_instances(entry, instances):
        entry.state = "not ready"
    return entry


def _add_instances(entry: Entry, instances: list[Instance]) -> bool:
    """Adds a service's instances to an entry. Returns whether one of them gets requests."""
    serving = sorted(_name(instance) for instance in instances if not _why_idle(instance))
    entry.summary = ", ".join(serving)
    for instance in instances:
        if reason := _why_idle(instance):
            _add_reason(entry, instance, reason, is_needed=not serving)
    return bool(serving)


def _add_reason(entry: Entry, instance: Instance, reason: str, *, is_needed: bool) -> None:
    """Adds why an instance is idle. Starting and draining are normal while another instance gets the requests."""
    is_problem = is_needed or instance.state is State.FAILED
    (entry.problems if is_problem else entry.warnings).append(f"{_name(instance)}: {reason}")


def _name(instance: Instance) -> str:
    return instance.name or instance.id


def _why_idle(instance: Instance) -> str:
    """Returns why an instance gets no requests and what to do, or "" if it gets requests."""
    if instance.is_ready:
        return "" if instance.weight else "its weight is 0; announce it with a higher weight"
    if instance.state is State.DRAINING:
        return f"draining; unless it is stopping, run `kvctl drain {instance.service}/{instance.id} --undo`"
    if instance.address == NO_ADDRESS:  # The labels are invalid, so the container's log would not help.
        return instance.answer
    log = f"`docker logs {instance.name}`" if instance.name else "its log"
    answer = f" ({instance.answer})" if instance.answer else ""
    return f"{instance.state.value}{answer}; see {log}"


def _add_certificate(site: Entry, route: Route, facts: Facts, now_ms: int) -> None:
    if (records := facts.certificates) is None:
        return
    if not facts.part("proxy").get("https", is_in_use(records)):
        return
    status = status_of(records, route.host, now_ms)
    day = format_time(status.not_after_ms)[:10]
    if status.source == "supplied" and now_ms < status.not_before_ms:
        site.fail(f"the certificate of --tls-cert is not valid before {format_time(status.not_before_ms)}")
    elif status.not_after_ms > now_ms:
        site.summary = "; ".join(filter(None, [site.summary, f"certificate until {day}"]))
        if status.source == "supplied" and status.not_after_ms - now_ms < EXPIRY_WARNING_MS:
            site.warnings.append("the certificate expires soon; renew the file of --tls-cert")
    elif status.source:
        site.fail(f"the certificate expired on {day}" + ("" if status.error else f"; {status.next_step}"))
    elif status.error:
        site.state = NOT_SERVED
    else:
        site.fail(f"there is no certificate yet; {status.next_step}")
    site.problems += error_lines({route.host: status}, now_ms)


def _add_containers(containers: Sequence[dict[str, Any]], sites: dict[Route, Entry]) -> Iterator[Entry]:
    """Adds the announcer's findings to the sites. Yields an entry for each container that has no known site."""
    for container in containers:
        prefix, problem = f"{container['name']}: ", container["problem"]
        own_sites = [sites[route] for route in _valid(container["routes"]) if route in sites]
        for site in own_sites:
            if problem:
                if site.state == REMOVED:
                    site.state, site.warnings = NOT_SERVED, []
                # The announcer's explanation replaces the one that was derived from the stored instance.
                site.problems = [text for text in site.problems if not text.startswith(prefix)]
                site.problems.append(prefix + problem)
            site.warnings += [prefix + text for text in container["warnings"]]
        if not own_sites:
            state, problems = (NOT_SERVED, [problem]) if problem else ("running", [])
            yield Entry(
                container["name"], state, ", ".join(container["routes"]), problems, container["warnings"]
            )
