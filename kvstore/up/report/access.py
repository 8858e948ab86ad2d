"""Describes who may visit the sites. Pure."""

import re
import shlex
from collections.abc import Iterator

from kvstore.catalog.candidates import Candidates
from kvstore.catalog.instance import LOOPBACK, Instance
from kvstore.catalog.route_rules import UNREADABLE
from kvstore.catalog.route_summary import access_of
from kvstore.catalog.routes import RouteTable, parse_route, rules_key
from kvstore.up.report.entries import Entry, release_command
from kvstore.up.report.facts import Facts


def add_access(site: Entry, chosen: Candidates) -> None:
    """Marks a private site, and explains rules that differ from those that its instances were announced with."""
    if access := access_of(chosen):
        site.access = access
        site.summary = "; ".join(filter(None, [site.summary, str(access)]))
        remedy = f"to make it public, announce it with allow=all, or run `{release_command(site.name)}`"
        if chosen.rules is UNREADABLE:
            site.fail(f"its stored access rules cannot be read, so all visitors are rejected; {remedy}")
        elif access.is_stored:
            site.warnings.append(f"only its stored access rules keep it private; {remedy}")
    if len({instance.access for instance in chosen.instances if instance.is_ready}) > 1:
        site.warnings.append(
            "its instances have different access rules: the address lists of all instances that get requests apply, "
            "and any of their passwords works; if they have no rules and lack allow=all, those of a standby apply"
        )


def unclaimed_rules_warnings(table: RouteTable) -> Iterator[str]:
    """Reports the stored rules of routes that their service no longer claims, and that therefore are not sites."""
    for service, stored in sorted(table.stored_rules.items()):
        for text, rules in sorted(stored.items()):
            route = parse_route(text)
            owner = table.owner(route)
            if service == owner or service in table.conflicts.get(route, ()):
                continue
            # Releasing a route that another service owns would take it from that service.
            delete = f"kvctl del {shlex.quote(rules_key(service, route).decode())}"
            yield (
                f"the stored access rules of {route} ({rules.kind}) will keep it private if the service {service} "
                f"claims it again; to delete them, run `{delete if owner else release_command(text)}`"
            )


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
