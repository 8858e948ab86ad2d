"""Describes the instances of a site or a service, and why some of them get no requests. Pure."""

from kvstore.catalog.candidates import Candidates, candidates
from kvstore.catalog.condition import Condition, condition_of
from kvstore.catalog.instance import NO_ADDRESS, Instance, State
from kvstore.catalog.route_summary import format_percent, percentages
from kvstore.up.report.entries import Entry, Problem
from kvstore.up.report.facts import Facts


def service_entry(name: str, instances: list[Instance], facts: Facts) -> Entry:
    """Describes a service that owns no route."""
    chosen = candidates(None, instances, facts.splits.get(name))
    entry = Entry(name, "ready" if chosen.receivers else "not ready")
    add_instances(entry, chosen, facts)
    return entry


def add_instances(entry: Entry, chosen: Candidates, facts: Facts) -> None:
    """Adds the candidates of a site or a service to its entry."""
    receivers, entry.shares = chosen.receivers, percentages(chosen)
    is_split = len(receivers) > 1 and receivers[0].service in facts.splits
    names = sorted(
        facts.name_of(one) + (f" ({format_percent(entry.shares[one.id])})" if is_split else "")
        for one in receivers
    )
    names += [f"{facts.name_of(one)} (standby)" for one in chosen.instances if one.id in chosen.standby_ids]
    entry.summary = ", ".join(names)
    for instance in chosen.instances:
        if instance.id in chosen.standby_ids:
            continue
        if reason := why_idle(instance, facts.announcer.program):
            add_reason(entry, facts, instance, reason, is_needed=not receivers)
        elif (condition := condition_of(instance)) is Condition.FLAPPING:
            # The condition outlasts the last failure, so the instance may have recovered or have healthy siblings.
            add_reason(entry, facts, instance, instance.answer, is_needed=False)
        elif condition is not Condition.HEALTHY:
            reason = f"{instance.answer}; it stays in service, because no other instance can replace it"
            add_reason(entry, facts, instance, reason, is_needed=condition is Condition.SLOW)


def add_reason(entry: Entry, facts: Facts, instance: Instance, reason: str, *, is_needed: bool) -> None:
    """Adds why an instance is idle. Starting and draining are normal while another instance gets the requests."""
    if is_needed or instance.state is State.FAILED:
        entry.problems.append(Problem(reason, facts.name_of(instance)))
    else:
        entry.warnings.append(f"{facts.name_of(instance)}: {reason}")


def why_idle(instance: Instance, program: str = "docker") -> str:
    """Returns why an instance is not usable and what to do, or "" if it is usable."""
    if instance.is_usable:
        return ""
    if instance.is_ready:
        return "its weight is 0; announce it with a higher weight"
    if instance.state is State.DRAINING:
        return f"draining; unless it is stopping, run `kvctl drain {instance.service}/{instance.id} --undo`"
    if instance.address == NO_ADDRESS:
        # The labels or the file are invalid, so the application's log is no help.
        return instance.answer
    log = f"`{program} logs {instance.name}`" if instance.name else "its log"
    answer = f" ({instance.answer})" if instance.answer else ""
    return f"{instance.state.value}{answer}; see {log}"
