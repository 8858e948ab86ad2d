"""Decides which of the Compose projects that use one service name get a separate service, NAME.PROJECT. Pure.

Requests do not depend on this choice, because they go only to instances that list their route. It keeps the projects
apart wherever a service is used by name: in DNS, in discovery, in drains and in an operator's routes.

Invariant: the projects of a host share a service only while the routes in their present labels connect them.
"""

from collections.abc import Callable, Mapping, Sequence

from kvstore.services.readiness.docker.lineage import Listing


def services_by_project(
    name: str,
    routes: Mapping[str, set[str]],
    previous: Mapping[str, str],
    claims_of: Callable[[str], Sequence[Listing]],
    host: str,
) -> dict[str, str]:
    """Returns the service of each project in `routes`, which has the routes that the running containers of `host` list
    for the service name. The project "" stands for containers outside Compose, which always keep the name.

    `previous` is the last result. `routes` and each service's claims are ordered oldest first.
    """
    services = {project: f"{name}.{project}" if project else name for project in routes}
    claims_to_name = claims_of(name)

    def is_separate(project: str) -> bool:
        return previous.get(project) == services[project] or any(
            claim.route in routes[project] for claim in claims_of(services[project])
        )

    def seniority(project: str) -> tuple[bool, list[bool]]:
        return project not in previous, [claim.route not in routes[project] for claim in claims_to_name]

    def may_use_name(project: str) -> bool:
        foreign = [claim for claim in claims_to_name if claim.origin.project not in ("", project)]
        # This host releases the claims of its stopped projects, but those of another host may still be in use.
        evidence = [claim for claim in foreign if claim.origin.host != host] or claims_to_name
        return project in previous or not foreign or any(claim.route in routes[project] for claim in evidence)

    waiting = sorted((project for project in routes if project and not is_separate(project)), key=seniority)
    shared_routes = set(routes.get("", ()))
    joining = next(filter(may_use_name, waiting), "")
    while joining := joining or next((project for project in waiting if routes[project] & shared_routes), ""):
        waiting.remove(joining)
        shared_routes |= routes[joining]
        services[joining], joining = name, ""
    return services
