"""Refuses a Compose file that would harm its own site or another one. Pure. Functions raise DeployFailed."""

from collections.abc import Collection, Sequence

from kvstore.catalog.instance import Instance
from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.history import project_of
from kvstore.services.deployment.releases.project import Placement, Release, Role
from kvstore.services.deployment.releases.state import State, routes_of
from kvstore.services.readiness.docker.labels import (
    InvalidLabel,
    ineffective_labels,
    read_labels,
    service_prefixes,
)


def check_file(release: Release, placement: Placement, hosts: Collection[str]) -> list[Instance]:
    """Checks what needs no host, and returns the instances that the labels declare. `hosts` take part in the run."""
    declared = []
    for name, service in sorted(release.services.items()):
        labels, role = release.labels(name), release.role(name)
        try:
            declared += [read_labels(labels, prefix).instance for prefix in service_prefixes(labels)]
        except InvalidLabel as error:
            raise DeployFailed(f"{name}: {error}") from None
        if mistakes := [one.message for one in ineffective_labels(labels) if one.may_be_rule]:
            raise DeployFailed(f"correct or remove a label of {name}: {mistakes[0]}")
        if not (image := service.get("image")):
            raise DeployFailed(
                f"{name} has no image, and kvctl builds none: push one, and name it in `image`"
            )
        if image.endswith(":"):
            raise DeployFailed(
                f'the image "{image}" has no tag: set its variable, as in VERSION=v2 kvctl deploy'
            )
        if role is Role.REPLICA:
            _check_replica(release, name)
        if role in (Role.REPLICA, Role.MIGRATION) and not set(placement.hosts_of(name)) & set(hosts):
            raise DeployFailed(f"all hosts of {name} are skipped: add another host to its x-hosts")
        volumes = [
            one["source"]
            for one in service.get("volumes", ())
            if one["type"] == "volume" and one.get("source")
        ]
        if volumes and len(placement.default) > 1 and name not in placement.by_service:
            raise DeployFailed(
                f"each host would get its own copy of the volume {volumes[0]}: give {name} its own x-hosts"
            )
    if not any(map(release.scale, release.everywhere(Role.REPLICA))):
        raise DeployFailed("no service has the label kvstore.route: add it, or use `docker compose up -d`")
    return declared


def _check_replica(release: Release, name: str) -> None:
    service = release.services[name]
    if "container_name" in service:
        raise DeployFailed(f"two versions of {name} cannot share a container_name: remove it")
    if service.get("network_mode") == "host":
        raise DeployFailed(f"two versions of {name} cannot share the host's ports: remove its network_mode")
    needed = 2 * release.scale(name)
    for published in (str(port.get("published", "")) for port in service.get("ports", ())):
        first, _, last = published.partition("-")
        if first not in ("", "0") and int(last or first) - int(first) + 1 < needed:
            raise DeployFailed(
                f"two versions of {name} need {needed} ports, but it publishes {published}: publish a range, as in "
                f'"${{ADDRESS}}:20000-{20000 + max(needed, 20) - 1}:8000"'
            )


def check_podman(release: Release, host: str) -> None:
    """Checks the part of a release for a host whose engine is Podman."""
    for name in release.here(Role.REPLICA):
        for port in release.services[name].get("ports", ()):
            if (published := str(port.get("published", ""))) not in ("", "0"):
                raise DeployFailed(
                    f"{name} publishes {published}, but {host} runs Podman, which cannot choose a port from a range "
                    "for each replica: with rootful Podman in a cluster of one host, remove `ports`, and otherwise "
                    "use Docker"
                )


def check_site(state: State, declared: Sequence[Instance], dropped_routes: Collection[str]) -> None:
    """Compares the instances that a file declares with those that exist."""
    _check_owner(state, routes_of(declared))
    serving = [one for one in state.own_instances if state.traffic.is_in_service(one)]
    # A site whose replicas have crashed has no instances.
    present = [
        identity
        for one in state.replicas
        if (state.live in one.tags if state.live else not state.instances_of(one))
        for identity in one.declared
    ]
    if lost := routes_of([*serving, *present]) - routes_of(declared) - set(dropped_routes):
        raise DeployFailed(
            f"the project {state.project} serves {min(lost)}, but this file does not: if the file is a copy, change "
            f"its `name`, and otherwise pass --drop-route {min(lost)}"
        )
    ids = {one.container_id for one in serving}
    for old in (identity for one in state.replicas if one.id in ids for identity in one.declared):
        # The old service would own the route until its replicas are gone, and no switch leads from it to the new one.
        moved = set(old.routes) & routes_of(declared)
        if moved and old.service not in {one.service for one in declared}:
            raise DeployFailed(
                f"the service of {min(moved)} would get another name: add the label kvstore.service={old.service}"
            )
    private_routes = routes_of(one for one in serving if one.access)
    if opened := private_routes & routes_of(one for one in declared if not (one.access or one.allows_all)):
        raise DeployFailed(
            f"{min(opened)} is private, but this file has no access rule for it: restore the label, or make the site "
            "public with kvstore.allow=all"
        )
    if shared := {split.tag for split in state.splits.values()} & {
        tag for one in declared for tag in one.tags
    }:
        raise DeployFailed(
            f"the traffic split uses the tag {min(shared)}, so the new replicas would get visitors too early: remove "
            "it from kvstore.tags"
        )


def _check_owner(state: State, routes: set[str]) -> None:
    """Refuses the routes of another project, whose replicas the switch would drain."""
    owners = [
        (one.project, one.declared) for one in state.containers if not (one.is_stopped or one.is_one_off)
    ]
    owners += [(project_of(tag), [one]) for one in state.traffic.instances for tag in one.tags]
    for project, instances in owners:
        if project not in ("", state.project) and (shared := routes & routes_of(instances)):
            raise DeployFailed(
                f"{min(shared)} belongs to the project {project}: change the route, or stop that project's containers"
            )


def check_services(state: State, services: Collection[str]) -> None:
    """Refuses to switch a service that another project shares, as it can without a common route."""
    for one in (one for one in state.traffic.instances if one.service in services):
        if others := set(map(project_of, one.tags)) - {"", state.project}:
            raise DeployFailed(
                f"the service {one.service} belongs to the project {min(others)}: choose another kvstore.service"
            )


def check_other_hosts(state: State, declared: Sequence[Instance], names: Collection[str]) -> None:
    """Refuses to let a new project take over a route from hosts whose containers are unknown. `names` are the names
    that the hosts which take part have in the cluster."""
    if state.own_instances or state.live:
        return
    for one in state.traffic.instances:
        if one.host not in names and (shared := routes_of(declared) & set(one.routes)):
            raise DeployFailed(
                f"{min(shared)} is served by {one.name or one.id} on {one.host or 'another host'}, which is not a host "
                "of this project: change the route, or add that host to x-hosts"
            )
