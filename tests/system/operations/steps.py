"""The steps that an operator can take, and the choice among them.

A rule yields every variant of one action that is possible in a state. The choice depends only on the seed and the
model, never on what the hosts do, so a seed always gives the same steps.
"""

import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

from tests.system.operations.model import Hosts, Model

SEEDS, STEPS = range(1, 31), 15
"""The walks that `make verify-operations` takes."""
RUNNING_MAX, PROXIES_MAX = 5, 2
"""The most hosts and proxies that run at a time, which bounds the CPU time of a walk."""


@dataclass(frozen=True)
class Step:
    """An action on some hosts, and the states before and after it."""

    action: str
    hosts: Hosts
    manner: str
    before: Model
    after: Model

    @property
    def host(self) -> int:
        [host] = self.hosts
        return host

    def __str__(self) -> str:
        words = [self.action.replace("_", " "), *(f"host{number}" for number in sorted(self.hosts))]
        return " ".join(words) + (f" ({self.manner})" if self.manner else "")


@dataclass(frozen=True)
class Variant:
    """One way to carry out an action."""

    after: Model
    hosts: Iterable[int] = ()
    manner: str = ""


Rule = Callable[[Model], Iterator[Variant]]
RULES: dict[Rule, Callable[[Model], float]] = {}


def rule(weight: float | Callable[[Model], float]) -> Callable[[Rule], Rule]:
    """Registers a rule, with a weight that may depend on the state."""

    def register(function: Rule) -> Rule:
        RULES[function] = weight if callable(weight) else lambda model: weight
        return function

    return register


def plan(seed: int, length: int) -> list[Step]:
    """Returns the steps of a seed. A longer walk begins with the steps of a shorter one."""
    entropy = random.Random(seed)
    # Each seed favors some actions, so that rare combinations occur more often than with fixed weights.
    favor = {action: entropy.choice((1.0, 1.0, 3.0)) for action in RULES}
    model, steps = Model(), []
    for _ in range(length):
        choices = {action: found for action in RULES if (found := _possible(action, model))}
        weights = [favor[action] * RULES[action](model) for action in choices]
        [action] = entropy.choices(list(choices), weights)
        favor[action] /= 2  # A repetition seldom shows anything new.
        steps.append(entropy.choice(choices[action]))
        model = steps[-1].after
    return steps


def _possible(action: Rule, model: Model) -> list[Step]:
    steps = [
        Step(action.__name__, frozenset(variant.hosts), variant.manner, model, variant.after.settled())
        for variant in action(model)
    ]
    return [step for step in steps if step.after.is_predictable]


def _with_new_hosts(model: Model, role: str, count: int) -> Variant:
    """Adds hosts to the set named `role`. They get a proxy while few hosts have one."""
    new = range(model.next_host, model.next_host + count)
    proxies = model.proxies.union(new[: PROXIES_MAX - len(model.proxies - model.lost)])
    changes = {role: getattr(model, role).union(new)}
    return Variant(replace(model, next_host=new.stop, proxies=proxies, **changes), new)


# Hosts


@rule(lambda model: 20 if len(model.members) < 3 else 8 if model.is_degraded else 1)
def join_member(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and not model.newcomers:
        count = 2 if len(model.members) == 1 else 1  # The guide says not to stop at two members.
        if len(model.running) + count <= RUNNING_MAX:
            yield _with_new_hosts(model, "newcomers", count)


@rule(1)
def join_plain(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and len(model.running) < RUNNING_MAX:
        yield _with_new_hosts(model, "plain", 1)


@rule(lambda model: 6 if model.is_degraded or model.is_full else 1.5)
def remove(model: Model) -> Iterator[Variant]:
    for host in sorted(model.hosts) if model.has_quorum else ():
        rest = model.without(frozenset({host}))
        if replace(rest, slow=frozenset()).has_quorum:
            yield Variant(rest, [host])
        elif rest.voters and not model.newcomers:
            yield Variant(model, [host], "needed for the quorum")


@rule(4)
def lose(model: Model) -> Iterator[Variant]:
    for host in sorted(model.running - model.newcomers):
        after = replace(model, lost=model.lost | {host}, slow=model.slow - {host})
        if after.settled().has_quorum:
            yield Variant(after, [host])


@rule(lambda model: 8 if model.is_full else 1)
def lose_quorum(model: Model) -> Iterator[Variant]:
    alive = sorted(model.voters - model.lost)
    count = len(alive) - len(model.voters) // 2
    if model.has_quorum and count < len(alive):
        for hosts in itertools.combinations(alive, count):
            yield Variant(replace(model, lost=model.lost.union(hosts)), hosts)


@rule(lambda model: 4 if model.is_degraded else 1.5)
def reboot(model: Model) -> Iterator[Variant]:
    for host in sorted(model.running):
        yield Variant(model, [host], "shutdown")
        yield Variant(model, [host], "power failure")


@rule(6)
def slow_down(model: Model) -> Iterator[Variant]:
    for host in sorted(model.dependable) if model.accepts_writes and not model.slow else ():
        after = replace(model, slow=frozenset({host}))
        if after.has_quorum:
            yield Variant(after, [host])


@rule(3)
def speed_up(model: Model) -> Iterator[Variant]:
    if model.slow:
        yield Variant(replace(model, slow=frozenset()), model.slow)


# The CA and the settings


@rule(lambda model: 4 if model.has_export or model.backup else 1)
def rotate_ca(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and not model.lost:  # A rotation waits for every host.
        yield Variant(model)


@rule(2)
def enable_archive(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and not (model.archives or model.storage_fails or model.is_restart_due):
        yield Variant(replace(model, archives=True, is_restart_due=True, has_one_history=True))


@rule(0.5)
def disable_archive(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and model.archives:
        yield Variant(replace(model, archives=False, is_restart_due=True))


@rule(0.5)
def choose_unreachable_archive(model: Model) -> Iterator[Variant]:
    if model.accepts_writes:
        yield Variant(model)


@rule(5)
def break_storage(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and model.archive_works:
        yield Variant(replace(model, storage_fails=True))


@rule(4)
def repair_storage(model: Model) -> Iterator[Variant]:
    if model.storage_fails:
        yield Variant(replace(model, storage_fails=False))


# Data


@rule(lambda model: 0.2 if model.has_export else 3)
def export_keys(model: Model) -> Iterator[Variant]:
    if model.accepts_writes:
        yield Variant(replace(model, has_export=True))


@rule(3)
def import_keys(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and model.has_export:
        yield Variant(model)


@rule(1.5)
def fill(model: Model) -> Iterator[Variant]:
    if model.accepts_writes:
        yield Variant(replace(model, is_full=True))


@rule(6)
def free(model: Model) -> Iterator[Variant]:
    if model.has_quorum and model.is_full:  # Every running member must take part, so none may stay behind.
        yield Variant(replace(model, is_full=False, slow=frozenset()))


@rule(lambda model: 0.5 if model.backup else 4)
def back_up(model: Model) -> Iterator[Variant]:
    if model.has_quorum:
        yield Variant(replace(model, backup=replace(model, backup=None)))


# Recovery


def _recoveries(model: Model, source: Model, candidates: Iterable[int]) -> Iterator[Variant]:
    """Yields the recoveries of the data of `source` on each candidate, which may be a new host."""
    for host in sorted(candidates):
        after = replace(
            model.without(model.lost),
            slow=frozenset(),
            next_host=max(model.next_host, host + 1),
            is_full=False,
            archives=source.archives,
            has_one_history=False,
        )
        after = replace(after, voters=after.voters | {host})
        yield Variant(after, [host], "the others rejoin")
        if others := after.members - {host}:
            yield Variant(after.without(frozenset({max(others)})), [host], "one other is removed")


def _restore_candidates(model: Model) -> Hosts:
    has_room = len(model.running) < RUNNING_MAX
    return model.dependable.union([model.next_host] if has_room else [])


@rule(12)
def recover(model: Model) -> Iterator[Variant]:
    if not model.has_quorum:
        yield from _recoveries(model, model, model.dependable)


@rule(2)
def restore_snapshot(model: Model) -> Iterator[Variant]:
    if model.backup:
        yield from _recoveries(model, model.backup, _restore_candidates(model))


@rule(2)
def restore_archive(model: Model) -> Iterator[Variant]:
    if model.accepts_writes and model.archive_works and model.has_one_history:
        yield from _recoveries(model, model, _restore_candidates(model))


def _with_new_secrets(variants: Iterable[Variant]) -> Iterator[Variant]:
    """The archive is off afterward, and the operator no longer uses the backup that has the leaked secrets."""
    for variant in variants:
        yield replace(variant, after=replace(variant.after, archives=False, backup=None))


@rule(0.5)
def replace_secrets(model: Model) -> Iterator[Variant]:
    yield from _with_new_secrets(_recoveries(model, model, model.dependable))


@rule(0.6)
def restore_with_new_secrets(model: Model) -> Iterator[Variant]:
    yield from _with_new_secrets(restore_snapshot(model))
