"""Decides whether a traffic split may replace another, and describes effects that its tag and percentage hide. Pure.

Invariant: a new split gives requests to an instance that the previous split excluded only if the command asks for that
version. A command asks for the version whose tag it names, or, if it lowers that tag's percentage as a rollback does,
for the only other version. A rollback is never refused unless a tag could name each of the other versions instead.
Removing the split asks for all versions, and warns about the excluded ones.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from kvstore.catalog.instance import Instance, State
from kvstore.catalog.shares import TrafficSplit, has_share, parts

if TYPE_CHECKING:
    from kvstore.pb.readiness_pb2 import Router


def shift_refusal(instances: Sequence[Instance], before: TrafficSplit | None, after: TrafficSplit) -> str:
    """Returns why a split must not replace another, or "". `instances` are those without a drain. The present split is
    always accepted, so that a script can be run again."""
    if after == before:
        return ""
    released = _released(instances, before, after)
    if released and not (
        _is_rollback(instances, before, after) and _is_one_choice(released, instances, after.tag)
    ):
        return (
            f"instances {' and instances '.join(released)} are excluded from traffic, and would receive requests "
            "again; stop or drain them first, or remove the split with --undo"
        )
    sides = {after.tag in instance.tags for instance in instances if instance.is_usable}
    if sides == {True} and after.percent < 100:
        return (
            f"{after.tag} would still receive all requests, because no other instance is ready; start another "
            "version first, or return to a drained one with kvctl services switch"
        )
    # A tagged instance that is not ready suffices, because a deployment may protect a version that has crashed.
    if (
        sides == {False}
        and after.percent > 0
        and not any(after.tag in one.tags and one.weight for one in instances)
    ):
        return (
            f"no instance with the tag {after.tag} can receive requests (tags of undrained instances: "
            f"{_tags(instances)}); start that version first, or return to a drained one with kvctl services switch"
        )
    return ""


def needs_weights(before: TrafficSplit | None, after: TrafficSplit) -> bool:
    """Returns whether a change of the split must also pass router_refusal()."""
    return after != before and 0 < after.percent < 100


def router_refusal(routers: Iterable[Router], *, is_routed: bool) -> str:
    """Returns why one of a service's routers cannot apply a partial split, or "". `is_routed` tells whether the service
    owns a route."""
    for router in routers:
        if (
            router.ignores_weights
            and not router.is_cut_off
            and (is_routed or not router.follows_all_services)
        ):
            return (
                f"the template of the router at {router.name} does not use `weight`, so it would ignore the "
                "percentage; use 0% or 100%, or add the weights to that template and restart the router"
            )
    return ""


def shift_warnings(
    instances: Sequence[Instance], before: TrafficSplit | None, after: TrafficSplit | None
) -> list[str]:
    """Returns the warnings for an accepted change of the split. None stands for routing by weight alone."""
    if after is None:
        warnings, new_parts = [], parts(instances, None)
        for version, members in _released(instances, before, None).items():
            percent = 100 * sum(new_parts.get(instance.key, 0) for instance in members)
            amount = f"now receive {percent:.3g}%" if percent else "will receive requests when they are ready"
            warnings.append(
                f"instances {version} were excluded from traffic and {amount}; "
                "stop or drain them if that version was rolled back"
            )
        return warnings
    if before is None or before.tag == after.tag:
        return _without_effect(instances, after)
    replacement = f"this replaces the split of {before.percent:g}% for {before.tag}; a service has one split"
    return [replacement, *_without_effect(instances, after)]


def split_deviation(
    receivers: Sequence[Instance], service: Sequence[Instance], split: TrafficSplit | None
) -> str:
    """Returns how a route with these receivers deviates from a split that holds for its service, or ""."""
    if split is None or len({split.tag in one.tags for one in service if one.is_usable}) < 2:
        return ""
    has_tag = {split.tag in instance.tags for instance in receivers}
    percent = 100 if has_tag == {True} else 0
    if len(has_tag) != 1 or percent == split.percent:
        return ""
    return (
        f"{split.tag} receives {percent}% instead of {split.percent:g}% of this route's requests; "
        "to split them, list the route on both versions"
    )


def _without_effect(instances: Sequence[Instance], share: TrafficSplit) -> list[str]:
    """Returns a warning if the split cannot take effect with these instances."""
    if not any(share.tag in instance.tags for instance in instances):
        return [f"no instance has the tag {share.tag} (tags in use: {_tags(instances)})"]
    has_tag = {share.tag in instance.tags for instance in instances if instance.is_usable}
    if has_tag == {True} and share.percent < 100:
        return [f"{share.tag} still receives all requests, because no other instance is ready"]
    return []


def _tags(instances: Sequence[Instance]) -> str:
    return ", ".join(sorted({tag for instance in instances for tag in instance.tags})) or "none"


def _is_rollback(instances: Sequence[Instance], before: TrafficSplit | None, after: TrafficSplit) -> bool:
    """Returns whether the previous split named the same tag, or gave all requests to the instances that have it."""
    if before is None:
        return False
    sides = {(after.tag in one.tags, has_share(one, before)) for one in instances if one.weight}
    return before.tag == after.tag or sides == {(True, True), (False, False)}


def _is_one_choice(groups: dict[str, list[Instance]], instances: Sequence[Instance], named_tag: str) -> bool:
    """Returns whether the groups are one version, or cannot be told apart by tags that the named version lacks."""
    named_tags = {tag for one in instances if named_tag in one.tags for tag in one.tags}
    own_tags = [set(group[0].tags) - named_tags for group in groups.values()]
    return not all(own_tags) or bool(set.intersection(*own_tags))


def _released(
    instances: Sequence[Instance], before: TrafficSplit | None, after: TrafficSplit | None
) -> dict[str, list[Instance]]:
    """Returns the instances that are no longer excluded from traffic, grouped by a description of their tags."""
    instances_by_tags: dict[str, list[Instance]] = {}
    # A version that was rolled back is often crashing, and receives requests again as soon as it recovers.
    recovered_instances = [replace(instance, state=State.READY) for instance in instances]
    outcomes = [(parts(group, before), parts(group, after)) for group in (instances, recovered_instances)]
    for instance in instances:
        is_named = after is not None and after.tag in instance.tags
        if not is_named and any(old.get(instance.key) == 0 and new[instance.key] for old, new in outcomes):
            description = f"tagged {' '.join(instance.tags)}" if instance.tags else "without tags"
            instances_by_tags.setdefault(description, []).append(instance)
    return instances_by_tags
