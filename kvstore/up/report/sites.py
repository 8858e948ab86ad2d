"""Describes each route from what the store says about its instances. Pure."""

from __future__ import annotations

import re
import shlex

from kvstore.shared.candidates import route_candidates
from kvstore.shared.instance import LOOPBACK, Instance
from kvstore.shared.routes import Route, RouteTable
from kvstore.shared.shifts import split_deviation
from kvstore.up.decisions import PROXY
from kvstore.up.report.entries import NOT_SERVED, REMOVED, SERVED, UNKNOWN, Entry, Problem
from kvstore.up.report.facts import Facts
from kvstore.up.report.instances import add_instances, add_reason, why_idle
from kvstore.up.report.proxy import add_unusable


def site_entry(
    route: Route, table: RouteTable, members: list[Instance], listing: list[Instance], facts: Facts
) -> Entry:
    """Describes a route. `members` are the instances of its owner, and `listing` are all that list it."""
    owner = table.owner(route)
    split = facts.splits.get(owner)
    chosen = route_candidates(route, table, members, split)
    owned = [instance for instance in chosen.instances if instance.id not in chosen.standby_ids]
    site = Entry(str(route), SERVED)
    release = f"kvctl services release {shlex.quote(site.name)}"
    if owner in facts.unreadable_services:
        site.state = UNKNOWN
    elif not owned and not listing:
        site.state = REMOVED
        site.warnings.append(
            f"no instance is running; start one, wait for the route to expire, or run `{release}`"
        )
    elif not add_instances(site, owned, facts):
        site.state = NOT_SERVED
    elif facts.is_proxy_down:
        site.fail("the proxy of this host is not ready")
    if facts.part(PROXY):
        add_unusable(site, [instance for instance in owned if not why_idle(instance)], facts)
    for other in (instance for instance in listing if instance.service != owner):
        if reason := why_idle(other, facts.announcer.program):
            add_reason(site, facts, other, reason, is_needed=site.state == NOT_SERVED)
        elif owner:
            text = (
                f"{facts.name_of(other)} gets no requests, because the service {owner} owns the route; change one "
                f"of the routes, or run `{release} --to {other.service}`"
            )
            site.problems.append(Problem(text))
        else:
            site.fail(
                f"{facts.name_of(other)} has not claimed the route; if this lasts, see its announcer's log"
            )
    site.warnings += filter(None, [split_deviation(chosen.receivers, members, split)])
    chosen_ids = {instance.id for instance in chosen.instances}
    for member in members:
        if member.id in chosen.standby_ids:
            site.summary += f", {facts.name_of(member)} (standby)"
        elif not member.routes and member.id not in chosen_ids:
            site.warnings.append(
                f"{facts.name_of(member)} gets no requests, because it lists no route; add this route to its labels"
            )
    rules = {instance.access for instance in chosen.instances if instance.is_ready}
    if any(rules):
        site.summary = "; ".join(filter(None, [site.summary, "private"]))
    if len(rules) > 1:
        site.warnings.append(
            "its instances have different access rules, so visitors must satisfy all of them"
        )
    return site


def bypass_problems(facts: Facts) -> list[str]:
    """Reports each instance that leads to the address of a private instance without having the same rules."""
    ready = [one for one in facts.instances if one.is_ready]

    def place(instance: Instance) -> tuple[str, str]:
        return instance.host, re.sub("^localhost:", f"{LOOPBACK}:", instance.address)

    private = {place(one): one for one in ready if one.access}
    return [
        f"{one.service}/{one.id} bypasses the access rules of {other.service}/{other.id}, because both lead to "
        f"{one.address}; give them the same rules"
        for one in ready
        if (other := private.get(place(one))) and other.access != one.access
    ]
