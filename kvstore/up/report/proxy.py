"""Adds what this host's built-in proxy knows to the sites. Pure."""

from collections.abc import Mapping
from itertools import chain

from kvstore.catalog.instance import Instance, is_only_for_other_host
from kvstore.catalog.routes import Route, RouteTable
from kvstore.services.proxy.responses import RECENT_S
from kvstore.shared.part_details import RecentResponses
from kvstore.up.decisions import PROXY
from kvstore.up.report.entries import NOT_SERVED, REMOVED, SERVED, Entry, Problem, Traffic
from kvstore.up.report.facts import Facts, valid_routes


def left_out_ids(instances: list[Instance], facts: Facts) -> set[str]:
    """Returns the usable instances that this host's proxy ignores, as services/routing/view.py does."""
    if facts.part(PROXY) is None:
        return set()
    return {one.id for one in instances if one.is_usable and is_only_for_other_host(one, facts.boot)}


def add_left_out(site: Entry, left_out: list[Instance], facts: Facts) -> None:
    """Adds the instances of left_out_ids(). They are no problem while this host has another one, because each host may
    serve its own copy of a site."""
    for instance in left_out:
        if site.shares:
            site.summary += f", {facts.name_of(instance)} (only on its host)"
        else:
            is_random = instance.guard is not None and instance.guard.random_port
            cause = (
                "a port that another host's engine chose at random; publish a range of ports"
                if is_random
                else "a loopback address of another host; announce an address that this host can reach"
            )
            text = f"the proxy of this host cannot use {instance.address}, {cause}, or start an instance here"
            site.problems.append(Problem(text, facts.name_of(instance)))


def add_unusable(site: Entry, ready: list[Instance], facts: Facts) -> None:
    """Adds the ready instances that the built-in proxy cannot reach, that lead back to it, or whose protocol it does
    not speak."""
    unusable_count, stale = 0, []
    for instance in ready:
        mismatch = (
            f"its protocol is {instance.protocol}, but the built-in proxy uses only plain HTTP/1.1 toward instances; "
            "announce a port that accepts plain HTTP/1.1"
        )
        problem = mismatch if instance.is_https else facts.proxy.unusable.get(instance.key.decode())
        if problem:
            site.problems.append(Problem(problem, facts.name_of(instance)))
            unusable_count += 1
        elif instance.key in facts.stale_keys:
            stale.append(instance)
        elif instance.is_http2:  # Many HTTP/2 servers accept HTTP/1.1 too.
            site.warnings.append(f"{facts.name_of(instance)}: {mismatch}")
    if ready and unusable_count + len(stale) == len(ready):
        site.state = NOT_SERVED
        # While another instance serves, a stale address is normal: it may be a container of another host.
        for instance in stale:
            text = (
                f"the proxy of this host does not use {instance.address}, because that address does not lead to the "
                "instance from here; announce an address that this host can reach, or restart the instance"
            )
            site.problems.append(Problem(text, facts.name_of(instance)))


def add_traffic(
    sites: dict[Route, Entry], table: RouteTable, responses: Mapping[str, RecentResponses]
) -> None:
    """Adds what the visitors of each site have got. Failed requests are only a warning, because their cause may be
    over, or may be a single URL."""
    for route, site in sites.items():
        if (service := table.owners.get(route, "")) in responses:
            count, failed, cause = responses[service]
            site.traffic = Traffic(service, RECENT_S, count, failed, cause)
            subject = (
                "requests" if table.route_count(service) == 1 else f"requests for all routes of {service}"
            )
            if failed:
                site.warnings.append(f"{failed} of {count} {subject} failed in {RECENT_S // 60} min; {cause}")


def correct_by_proxy(sites: dict[Route, Entry], facts: Facts) -> list[Entry]:
    """Replaces what an outdated store says about the sites with what the proxy serves. Returns an entry for each ready
    container that no site names."""
    ready = facts.announcer.ready
    served = None if facts.is_proxy_down else facts.proxy.sites
    if served is not None:
        wanted = set(valid_routes([*chain(*ready.values())]))
        for route in {*sites, *wanted, *valid_routes([*served])}:
            site = sites.setdefault(route, Entry(str(route), SERVED))
            names = served.get(site.name, [])
            site.problems = [
                Problem(f"{text} (according to the store, which may be out of date)", subject)
                for text, subject in site.problems
            ]
            if names and site.state != SERVED:
                site = sites[route] = Entry(site.name, SERVED, access=site.access)
            elif not names and (site.state == SERVED or (site.state == REMOVED and route in wanted)):
                site.warnings = []
                site.fail("the proxy of this host has no usable instance for it")
            site.summary = "; ".join(filter(None, [", ".join(names), str(site.access or "")]))
            site.shares = {}  # The proxy reports only names.
    named = set(chain(*(served or {}).values()))
    return [Entry(name, "running", ", ".join(ready[name])) for name in sorted(ready.keys() - named)]
