"""Describes each route from what the store says about its instances. Pure."""

from kvstore.catalog.candidates import route_candidates
from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Route, RouteTable, claim_key
from kvstore.catalog.shifts import split_deviation
from kvstore.up.decisions import PROXY
from kvstore.up.report.access import add_access
from kvstore.up.report.entries import NOT_SERVED, REMOVED, SERVED, UNKNOWN, Entry, Problem, release_command
from kvstore.up.report.facts import Facts
from kvstore.up.report.instances import add_instances, add_reason, why_idle
from kvstore.up.report.proxy import add_left_out, add_unusable, left_out_ids


def site_entry(
    route: Route, table: RouteTable, members: list[Instance], listing: list[Instance], facts: Facts
) -> Entry:
    """Describes a route. `members` are the instances of its owner, and `listing` are all that list it."""
    owner = table.owner(route)
    split = facts.splits.get(owner)
    chosen = everywhere = route_candidates(route, table, members, split)
    if left_out := left_out_ids(members, facts):
        chosen = route_candidates(route, table, [one for one in members if one.id not in left_out], split)
    site, release = Entry(str(route), SERVED), release_command(str(route))
    add_instances(site, chosen, facts)
    if owner in facts.unreadable_services:
        site.state = UNKNOWN
    elif not everywhere.instances and not listing and (crash := facts.crashes.get(claim_key(owner, route))):
        site.state = NOT_SERVED
        subject = crash.instance if crash.host in ("", facts.host) else f"{crash.instance} on {crash.host}"
        site.problems.append(
            Problem(f"{crash.reason}; see its log and start it again, or run `{release}`", subject)
        )
    elif not everywhere.instances and not listing:
        site.state = REMOVED
        site.warnings.append(
            f"no instance is running; start one, wait for the route to expire, or run `{release}`"
        )
    elif not chosen.receivers:
        site.state = NOT_SERVED
    elif facts.is_proxy_down:
        site.fail("the proxy of this host is not ready")
    if facts.part(PROXY):
        add_unusable(site, chosen.receivers, facts)
        add_left_out(site, [one for one in everywhere.instances if one.id in left_out], facts)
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
    site.warnings += filter(None, [split_deviation(everywhere.receivers, members, split)])
    chosen_ids = {instance.id for instance in (*chosen.instances, *everywhere.instances)}
    for member in members:
        if not member.routes and member.id not in chosen_ids:
            site.warnings.append(
                f"{facts.name_of(member)} gets no requests, because it lists no route; add this route to its labels"
            )
    if site.state != UNKNOWN:
        add_access(site, chosen)
    return site
