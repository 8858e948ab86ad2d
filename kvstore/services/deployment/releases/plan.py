"""Decides what a run does, and which commands move the visitors. Pure."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from kvstore.catalog.instance import Instance
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.deployment.releases.containers import Container
from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.history import new_tag, project_of
from kvstore.services.deployment.releases.project import Release, Role
from kvstore.services.deployment.releases.state import State, responds, routes_of


class Action(Enum):
    DEPLOY = auto()
    CANARY = auto()
    PROMOTE = auto()
    ROLL_BACK = auto()


@dataclass(frozen=True)
class Request:
    """The arguments of `kvctl deploy`."""

    action: Action = Action.DEPLOY
    percent: float = 0.0  # of a canary
    files: tuple[str, ...] = ()
    skipped: tuple[str, ...] = ()
    dropped_routes: tuple[str, ...] = ()
    timeout_s: float = 60.0
    is_dry_run: bool = False

    @property
    def is_new_release(self) -> bool:
        return self.action in (Action.DEPLOY, Action.CANARY)


def choose_tag(request: Request, state: State, unix_s: float) -> str:
    """Returns the tag of the release that a run leads to. Raises DeployFailed if the request does not fit the state."""
    history, canary = state.history, state.canary
    if request.action is Action.ROLL_BACK:
        return _rollback_tag(state)
    if request.action is Action.PROMOTE:
        is_split = any(split.tag == history.pending for split in state.splits.values())
        if not (is_split and history.releases) or history.pending in history.releases:
            raise DeployFailed("there is no canary: start one with `kvctl deploy --canary 10%`")
        return history.pending
    if canary and canary.tag == history.pending:
        raise DeployFailed(
            f"the canary {canary.tag} has {canary.percent:g}% of the visitors: run `kvctl deploy --promote` or "
            "`kvctl deploy --rollback` first"
        )
    if canary:
        raise DeployFailed(f"there is a traffic split of {canary}: end it with `kvctl services switch` first")
    if request.action is Action.CANARY:
        if not state.live:
            raise DeployFailed("a canary needs a live release: run `kvctl deploy` without --canary first")
        if others := [one for one in state.splits.values() if one.percent and not project_of(one.tag)]:
            raise DeployFailed(
                f"the tag {others[0].tag} is live instead of {state.live}: switch back, or deploy without --canary"
            )
    return new_tag(state.project, unix_s, state.tags)


def _rollback_tag(state: State) -> str:
    history, releases = state.history, state.settled.releases
    # An interrupted rollback is finished, instead of going back further.
    if history.pending in history.releases:
        return history.pending
    is_abandoned = bool(history.pending) and not state.is_committed  # a canary, or an interrupted deployment
    if not (candidates := releases if is_abandoned else releases[:-1]):
        raise DeployFailed(
            f"{state.project} has no earlier release: deploy the version that you want, as in VERSION=v1 kvctl deploy"
        )
    return candidates[-1]


class Switch(NamedTuple):
    """The arguments of a `kvctl services switch`, and the keys of the instances that it drains."""

    words: tuple[str, ...]
    drained: frozenset[bytes]


def switch_to(
    state: State, tag: str, services: Collection[str], ready: int, dropped: Collection[str]
) -> Switch:
    """Returns the switch that makes a tag live."""
    old = [one for one in state.traffic.instances if one.service in services and tag not in one.tags]
    words = (",".join(sorted(services)), f"--tag={tag}", f"--ready={ready}", *_drop_flags(dropped))
    return Switch(words, frozenset(one.key for one in old))


def withdrawals(state: State, tag: str) -> list[Switch]:
    """Returns the switches that take a version out of service, wherever another one is ready. They keep the present
    choice of version, such as a maintenance page."""
    traffic, switches = state.traffic, []
    by_tag: dict[str, list[str]] = defaultdict(list)
    rejected = traffic.with_tag(tag)
    dropped = routes_of(rejected)
    for service in sorted({one.service for one in rejected} | _services_split_by(state, tag)):
        split = traffic.splits.get(service)
        kept = split.tag if split and split.percent == 100 and split.tag != tag else state.live
        others = [one for one in traffic.instances if one.service == service and tag not in one.tags]
        if any(kept in one.tags and responds(one) for one in others):
            by_tag[kept].append(service)
        elif successors := [one for one in others if responds(one) and traffic.is_in_service(one)]:
            # The instances of a site that was never switched have no common tag.
            if old := [one for one in rejected if one.service == service]:
                words = (_names(old), _names(successors), *_drop_flags(dropped))
                switches.append(Switch(words, frozenset(one.key for one in old)))
    return [*(switch_to(state, kept, services, 1, dropped) for kept, services in by_tag.items()), *switches]


def _services_split_by(state: State, tag: str) -> set[str]:
    return {service for service, split in state.splits.items() if split.tag == tag}


def _names(instances: Sequence[Instance]) -> str:
    return ",".join(f"{one.service}/{one.id}" for one in instances)


def _drop_flags(routes: Collection[str]) -> list[str]:
    return [f"--drop-route={route}" for route in sorted(routes)]


def unprotected_services(state: State, routes: set[str]) -> list[str]:
    """Returns the services whose visitors a new instance with these routes would get as soon as it is ready."""
    services = {one.service for one in state.traffic.instances if routes & set(one.routes)}
    services |= {one.service for one in state.own_instances}
    splits = state.traffic.splits
    return sorted(name for name in services if name not in splits or splits[name].percent < 100)


def served_by_standbys(state: State, services: Collection[str]) -> list[str]:
    """Returns the services whose only instances are at 0%. They get the visitors anyway, but block any other split."""
    traffic = state.traffic
    present = {one.service for one in traffic.instances if traffic.is_in_service(one)}
    return [name for name in services if name in traffic.splits and name not in present]


def stale_splits(state: State, live: str) -> list[str]:
    """Returns the services that only other releases have. Their splits would be taken for a canary or a switch."""
    services = {one.service for one in state.traffic.with_tag(live)}
    return [
        service
        for service, split in state.splits.items()
        if project_of(split.tag) == state.project
        and service not in services
        and split != TrafficSplit(live, 100)
    ]


def is_idle(
    state: State, container: Container, confirmed: Collection[bytes], *, was_standby: bool = False
) -> bool:
    """Returns whether a replica certainly has no requests. The proxies have confirmed that for the instances with the
    keys in `confirmed`. `was_standby` means that its release has never had a part of the visitors."""
    return container.is_stopped or all(
        one.key in confirmed or (was_standby and not one.is_ready) for one in state.instances_of(container)
    )


def describe(request: Request, state: State, tag: str, releases: Mapping[str, Release]) -> list[str]:
    """Returns the steps of a run, for --dry-run. `releases` has each host's part of the release."""

    def steps(role: Role, text: str) -> list[str]:
        return [
            f"{host}: {text.format(name=name, count=release.scale(name))} ({release.services[name]['image']})"
            for host, release in releases.items()
            for name in release.here(role)
            if role is not Role.MIGRATION or host == migration_host(releases, name)
        ]

    lines = []
    if request.is_new_release:
        lines += steps(Role.DEPENDENCY, "start {name} if it is missing")
        lines += steps(Role.MIGRATION, "run {name} once")
    lines += steps(Role.REPLICA, "run {count} of {name}")
    if request.action is Action.CANARY:
        return [*lines, f"give {request.percent:g}% of the visitors to {tag}"]
    workers, switch = steps(Role.WORKER, "replace {name} if it has changed"), f"switch all visitors to {tag}"
    lines += [switch, *workers] if request.action is Action.ROLL_BACK else [*workers, switch]
    old = obsolete_replicas(state, tag, releases)
    return lines + [f"{one.host}: remove {one.name} ({one.image}) once it has no requests" for one in old]


def former_workers(state: State, host: str, new: Release) -> Release:
    """Returns a release with the workers that a host had in `state`, for which no settings were saved."""
    workers = new.here(Role.WORKER)
    images = {
        one.service: one.image_id
        for one in state.own_containers
        if one.host == host and one.service in workers
    }
    return replace(new.with_images(images), local=tuple(images))


def migration_host(releases: Mapping[str, Release], name: str) -> str:
    return next(host for host, release in releases.items() if name in release.local)


def obsolete_replicas(state: State, tag: str, releases: Mapping[str, Release]) -> list[Container]:
    """Returns the replicas of all other releases. A worker or a dependency is announced too if its image has labels."""

    def has_other_role(one: Container) -> bool:
        release = releases.get(one.host)
        return (
            release is not None
            and one.service in release.local
            and release.role(one.service) is not Role.REPLICA
        )

    return [one for one in state.replicas if tag not in one.tags and not has_other_role(one)]
