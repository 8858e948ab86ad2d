"""Turns containers into announcers' plans, and reports why a container is not served."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvstore.services.readiness.announcer import Plan, validate
from kvstore.services.readiness.checks.forwarded_probe import is_guess
from kvstore.services.readiness.checks.probe import InvalidCheck
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers, subject_of
from kvstore.services.readiness.docker.description import Container
from kvstore.services.readiness.docker.labels import (
    PREFIX,
    Labels,
    opt_out,
    read_identity,
    routes_of,
    service_prefixes,
)
from kvstore.services.readiness.docker.lineage import Listing
from kvstore.shared.instance import State

ONLY_HOST_TTL_MS = 60_000
"""How long the instances of a cluster's only host outlive their announcer. The time covers the restart of a hung part.
Expiring sooner would gain nothing, because no other host can take the requests."""
RETRY_S = 0.5
"""The longest pause in seconds after a failed check."""
OUTAGES_MAX = 100
"""The number of outages that `kvctl status` shows at most, because the details must fit into one datagram."""
UNVERIFIED = (
    "cannot tell whether the application listens, because the engine's port forwarder accepts every connection; "
    "set the label {prefix}check to a path, such as /"
)

log = logging.getLogger(__name__)


class ContainerPlans:
    """Builds the plans for the current containers. Each problem is logged once for as long as it persists."""

    def __init__(self, containers: Containers, make_plan: Callable[..., Plan]) -> None:
        self._containers = containers
        self._make_plan = make_plan
        self._logged_lines: set[str] = set()
        self._desired: dict[bytes, Labels] = {}
        self._problems: dict[str, str] = {}
        self._warnings: dict[str, list[str]] = {}

    def __call__(self) -> dict[bytes, Plan]:
        self._desired, self._problems = self._containers.desired()
        plans = {instance.key: self._make_plan(instance, "") for instance in self._containers.rejected()}
        plans |= {key: self._plan(labels) for key, labels in self._desired.items()}
        for key in self._containers.take_resumed() & plans.keys():
            plans[key] = replace(plans[key], was_ready=True)
        self._warnings = self._containers.unknown_labels()
        self._explain_undeclared()
        self._warn_of_shared_traffic()
        self._warn_of_shared_ports()
        lines = [
            f"container {name} is not announced: {text}" for name, text in sorted(self._problems.items())
        ]
        for name, remarks in sorted(self._warnings.items()):
            lines += [f"container {name}: {line}" for line in remarks]
        for line in lines:
            if line not in self._logged_lines:
                log.warning("%s", line)
        self._logged_lines = set(lines)
        return plans

    @property
    def listed(self) -> list[Listing]:
        """The routes of the containers in the latest plans, oldest container first."""
        return [listing for labels in self._desired.values() for listing in labels.listings]

    def details(self, problem_of: Callable[[bytes], str]) -> dict[str, Any]:
        """Returns the state of the containers for `kvctl status`. `problem_of` returns why the instance with a key gets
        no traffic.

        "containers" has an entry for each service of a container about which there is something to say. An entry's
        "absence" is a problem only while the site is not served. "ready" has the routes of the other containers.
        "program" is the engine's command.
        """
        site = self._containers.site
        running = {container.name: container for container in self._containers.running()}
        problems = {
            subject_of(labels.instance.name, labels.prefix): _with_remedy(text, labels, container, site)
            for key, labels in self._desired.items()
            if (container := running.get(labels.instance.name)) and (text := problem_of(key))
        }
        problems |= self._problems
        unverified = {
            (labels.instance.name, labels.prefix)
            for labels in self._desired.values()
            if _is_unverified(labels, site)
        }
        entries: list[dict[str, Any]] = []
        ready: dict[str, list[str]] = defaultdict(list)
        for name, container in running.items():
            for prefix in service_prefixes(container.labels) or [PREFIX]:
                problem, warnings = problems.pop(subject_of(name, prefix), ""), self._warnings.get(name, [])
                if container.exclusion and problem:  # Such a container needs no remedy.
                    problem, warnings = "", [f"not announced: {container.exclusion}"]
                if not problem and (name, prefix) in unverified:
                    warnings = [*warnings, UNVERIFIED.format(prefix=prefix)]
                identity = read_identity(container.labels, prefix)
                routes = list(identity.routes) if identity else []
                if not (problem or warnings):
                    ready[name] += routes
                elif (entry := _entry(name, routes, problem, warnings)) not in entries[-1:]:
                    entries.append(entry)
        # The remaining problems belong to containers that the engine has not described.
        entries += [_entry(name, [], problem, []) for name, problem in problems.items()]
        for container, outage in self._containers.outages()[:OUTAGES_MAX]:
            reason = "; ".join([*self._containers.port_conflicts(container.id), outage.reason])
            entry = _entry(container.name, routes_of(container.labels), "", [])
            entries.append(entry | {"absence" if outage.may_be_intended else "problem": reason})
        entries.sort(key=lambda entry: entry["name"])
        return {"containers": entries, "ready": ready, "program": site.program}

    def _plan(self, labels: Labels) -> Plan:
        instance = labels.instance
        plan = self._make_plan(instance, labels.check)
        plan = replace(
            plan,
            check_target=labels.target,
            check_timeout_s=labels.check_timeout_s or plan.check_timeout_s,
            policy=replace(
                plan.policy, interval_s=labels.check_interval_s or plan.policy.interval_s, retry_s=RETRY_S
            ),
        )
        if self._containers.site.is_only_host and not labels.needs_engine:
            plan = replace(plan, ttl_ms=ONLY_HOST_TTL_MS, grace_ms=ONLY_HOST_TTL_MS)
        try:
            validate(plan)
        except InvalidCheck as error:
            reason = self._problems[subject_of(instance.name, labels.prefix)] = f"{labels.prefix}{error}"
            return replace(plan, check="", instance=replace(instance, state=State.FAILED, answer=reason))
        return plan

    def _explain_undeclared(self) -> None:
        """Reports the containers whose labels declare no service. An empty label may be deliberate, or the result of an
        unset variable, so it is only a warning."""
        for container in self._containers.running():
            if service_prefixes(container.labels):
                continue
            if label := opt_out(container.labels):
                self._warnings[container.name] = [f"not announced: the label {label} is empty"]
            else:
                self._problems[container.name] = container.exclusion or (
                    "its labels declare no service: set kvstore.route or kvstore.service, or exclude the container "
                    "with an empty kvstore.service"
                )

    def _warn_of_shared_ports(self) -> None:
        announced = {labels.instance.name for labels in self._desired.values()}
        for container in self._containers.running():
            if container.name in announced:
                for conflict in self._containers.port_conflicts(container.id):
                    self._warn(container.name, f"{conflict}; unless that is intended, use another port")

    def _warn_of_shared_traffic(self) -> None:
        """Warns about each container that shares the requests of a route with another Compose project."""
        own_host = self._containers.site.name
        services = {labels.instance.service for labels in self._desired.values()}
        claims = [claim for service in services for claim in self._containers.claims_of(service)]
        projects: dict[tuple[str, str], set[str]] = defaultdict(set)
        for listing in (
            *self.listed,
            *(claim for claim in claims if claim.origin.host not in ("", own_host)),
        ):
            projects[listing.service, listing.route].add(listing.origin.project)
        for labels in self._desired.values():
            service, project = labels.instance.service, labels.origin.project
            others = {other for route in labels.instance.routes for other in projects[service, route]} - {
                "",
                project,
            }
            if project and others:
                self._warn(
                    labels.instance.name,
                    f"it shares the requests of the service {service} with another Compose project "
                    f"({', '.join(sorted(others))}); unless that is intended, give each project its own routes",
                )

    def _warn(self, name: str, text: str) -> None:
        self._warnings.setdefault(name, []).append(text)


def _entry(name: str, routes: list[str], problem: str, warnings: list[str]) -> dict[str, Any]:
    return {"name": name, "routes": routes, "problem": problem, "warnings": warnings}


def _is_unverified(labels: Labels, site: Site) -> bool:
    """Returns whether an instance can be ready although only a rootless engine's port forwarder listens."""
    if not labels.check:
        return site.is_rootless and labels.target.is_forwarded
    return labels.check.partition(":")[0] == "tcp" and is_guess(labels.target)


def _with_remedy(problem: str, labels: Labels, container: Container, site: Site) -> str:
    """Adds the likely remedy to the reason why a running container is not ready."""
    if count := container.restart_count:
        logs = f"`{site.program} logs {container.name}`"
        return f"{problem}; {site.program.title()} has restarted it (restarts: {count}): see {logs}"
    if site.is_rootless and "unreachable" in problem and not container.published:
        return f"{problem}; {site.publishing_advice(container, labels)}"
    if "nothing listens" not in problem:
        return problem
    return (
        f"{problem}; set the label {labels.prefix}port to the application's port, and make the application listen "
        "on 0.0.0.0"
    )
