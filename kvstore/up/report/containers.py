"""Adds what this host's Docker announcer has found to the report. Pure."""

from collections.abc import Iterator

from kvstore.catalog.routes import Route
from kvstore.up.report.entries import NOT_SERVED, REMOVED, SERVED, UNKNOWN, Entry, Problem
from kvstore.up.report.facts import Facts, valid_routes


def add_containers(facts: Facts, sites: dict[Route, Entry]) -> Iterator[Entry]:
    """Adds the announcer's findings to the sites. Yields an entry for each container that has no known site."""
    for container in facts.announcer.containers:
        subject = facts.name(container.name, facts.container_host)
        reason = container.problem or container.absence
        own_sites = [sites[route] for route in valid_routes(container.routes) if route in sites]
        for site in own_sites:
            if container.absence and site.state in (SERVED, UNKNOWN):
                site.warnings.append(f"{subject}: {container.absence}")
            elif reason:
                if site.state == REMOVED:
                    site.state, site.warnings = NOT_SERVED, []
                # The announcer's explanation replaces the one that was derived from the stored instance.
                site.problems = [problem for problem in site.problems if problem.subject != subject]
                site.problems.append(Problem(reason, subject))
            site.warnings += [f"{subject}: {text}" for text in container.warnings]
        if not own_sites:
            yield Entry(
                container.name,
                NOT_SERVED if reason or container.is_gone else "running",
                ", ".join(container.routes),
                [Problem(container.problem)] if container.problem else [],
                [container.absence] if container.absence else [*container.warnings],
            )
