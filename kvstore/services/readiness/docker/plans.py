"""Turns containers into announcers' plans, and reports why a container is not served."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvstore.services.readiness.announcer import Plan, validate
from kvstore.services.readiness.checks.probe import InvalidCheck
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.labels import Labels, routes_of
from kvstore.services.readiness.docker.lineage import Listing
from kvstore.shared.instance import State

ONLY_HOST_TTL_MS = 60_000
"""How long the instances of a cluster's only host outlive their announcer. The time covers the restart of a hung part.
Expiring sooner would gain nothing, because no other host can take the requests."""
RETRY_S = 0.5
"""The longest pause in seconds after a failed check."""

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
        self._warnings = self._containers.unknown_labels()
        self._warn_of_shared_traffic()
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
        """Returns the containers that have a problem or a warning, for `kvctl status`. `problem_of` returns why the
        instance with a key gets no traffic."""
        problems = {
            labels.instance.name: text for key, labels in self._desired.items() if (text := problem_of(key))
        }
        problems |= {subject.partition(" ")[0]: text for subject, text in self._problems.items()}
        warnings, routes = dict(self._warnings), {}
        for container in self._containers.running():
            routes[container.name] = routes_of(container.labels)
            if container.exclusion and problems.pop(container.name, ""):  # Such a container needs no remedy.
                warnings[container.name] = [f"not announced: {container.exclusion}"]
        for outage in self._containers.outages.values():
            routes[outage.name], problems[outage.name] = outage.routes, outage.problem
        entries = [
            {
                "name": name,
                "routes": routes.get(name, []),
                "problem": problems.get(name, ""),
                "warnings": warnings.get(name, []),
            }
            for name in sorted({*problems, *warnings})
        ]
        return {"containers": entries}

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
            keeps_last_instance=bool(instance.routes),
        )
        if self._containers.site.is_only_host and not labels.needs_engine:
            plan = replace(plan, ttl_ms=ONLY_HOST_TTL_MS, grace_ms=ONLY_HOST_TTL_MS)
        try:
            validate(plan)
        except InvalidCheck as error:
            reason = self._problems[instance.name] = f"{labels.prefix}{error}"
            return replace(plan, check="", instance=replace(instance, state=State.FAILED, answer=reason))
        return plan

    def _warn_of_shared_traffic(self) -> None:
        """Warns about each container that shares its service, but none of its routes, with another container."""
        own_host = self._containers.site.name
        remote = [claim for claim in self._containers.claims if claim.origin.host not in ("", own_host)]
        services: dict[str, dict[object, set[str]]] = {}
        for listing in (*self.listed, *remote):
            services.setdefault(listing.service, {}).setdefault(listing.origin, set()).add(listing.route)
        for instance in (labels.instance for labels in self._desired.values() if labels.instance.routes):
            others = [
                routes for routes in services[instance.service].values() if routes.isdisjoint(instance.routes)
            ]
            if others:
                self._warnings.setdefault(instance.name, []).append(
                    f"it also receives requests for {', '.join(sorted(set().union(*others)))}, because another "
                    f"container uses the service name {instance.service}; use another name in its labels"
                )
