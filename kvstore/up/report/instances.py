"""Describes the instances of a site or a service, and why some of them get no requests. Pure."""

from __future__ import annotations

from kvstore.shared.condition import Condition, condition_of
from kvstore.shared.instance import NO_ADDRESS, Instance, State
from kvstore.up.report.entries import Entry, Problem
from kvstore.up.report.facts import Facts


def service_entry(name: str, instances: list[Instance], facts: Facts) -> Entry:
    entry = Entry(name, "ready")
    if not add_instances(entry, instances, facts):
        entry.state = "not ready"
    return entry


def add_instances(entry: Entry, instances: list[Instance], facts: Facts) -> bool:
    """Adds a service's instances to an entry. Returns whether one of them gets requests."""
    serving = sorted(facts.name_of(instance) for instance in instances if not why_idle(instance))
    entry.summary = ", ".join(serving)
    for instance in instances:
        if reason := why_idle(instance, facts.announcer.program):
            add_reason(entry, facts, instance, reason, is_needed=not serving)
        elif (condition := condition_of(instance)) is Condition.FLAPPING:
            # The condition outlasts the last failure, so the instance may have recovered or have healthy siblings.
            add_reason(entry, facts, instance, instance.answer, is_needed=False)
        elif condition is not Condition.HEALTHY:
            reason = f"{instance.answer}; it stays in service, because no other instance can replace it"
            add_reason(entry, facts, instance, reason, is_needed=condition is Condition.SLOW)
    return bool(serving)


def add_reason(entry: Entry, facts: Facts, instance: Instance, reason: str, *, is_needed: bool) -> None:
    """Adds why an instance is idle. Starting and draining are normal while another instance gets the requests."""
    if is_needed or instance.state is State.FAILED:
        entry.problems.append(Problem(reason, facts.name_of(instance)))
    else:
        entry.warnings.append(f"{facts.name_of(instance)}: {reason}")


def why_idle(instance: Instance, program: str = "docker") -> str:
    """Returns why an instance gets no requests and what to do, or "" if it gets requests."""
    if instance.is_ready:
        return "" if instance.weight else "its weight is 0; announce it with a higher weight"
    if instance.state is State.DRAINING:
        return f"draining; unless it is stopping, run `kvctl drain {instance.service}/{instance.id} --undo`"
    if instance.address == NO_ADDRESS:
        # The labels or the file are invalid, so the application's log is no help.
        return instance.answer
    log = f"`{program} logs {instance.name}`" if instance.name else "its log"
    answer = f" ({instance.answer})" if instance.answer else ""
    return f"{instance.state.value}{answer}; see {log}"
