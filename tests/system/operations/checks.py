"""The four properties that must hold after each step. The functions compare observations with the model.

1. At most one cluster acknowledges writes.
2. No acknowledged write is lost.
3. A command that exits with 0 did what it says.
4. The status is ok exactly when things work.

The first two must hold at every moment. The others must hold once the cluster has had time to react.
"""

import itertools
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from tests.system.operations.model import Model

ARCHIVE_DELAY_S = 5.0
"""The seconds by which a working archive may be behind."""


class Violation(Exception):
    """The cluster does not behave as the guides promise."""

    title = ""

    def __str__(self) -> str:
        return f"{self.title}: {self.args[0]}"


class TwoClusters(Violation):
    title = "two clusters acknowledge writes"


class LostWrite(Violation):
    title = "an acknowledged write is lost"


class WrongResult(Violation):
    title = "a command did not do what it says"


class WrongStatus(Violation):
    title = "the status is wrong"


class Outage(Violation):
    title = "something that should work does not"


@dataclass
class Probe:
    """What an application has learned by asking one host directly."""

    written: str = ""
    """The key that the host has acknowledged, if any."""
    keys: frozenset[str] | None = None
    """The result of a linearizable read, after the writes to all hosts."""
    error: str = ""
    is_learner: bool | None = None
    listed_members: dict[int, bool] = field(default_factory=dict)
    """For each host in the member list, whether the list shows a learner."""
    archive_delay_s: float | None = None
    serves_site: bool = False


@dataclass(frozen=True)
class Listed:
    """A row of `kvctl host list`."""

    role: str
    condition: str


Probes = Mapping[int, Probe]


def one_cluster(probes: Probes) -> None:
    """Members of one cluster see each other's writes. IDs would not prove that, because a recovery may keep them."""
    for (writer, first), (reader, second) in itertools.permutations(probes.items(), 2):
        if first.written and second.written and second.keys is not None and first.written not in second.keys:
            raise TwoClusters(
                f"host{writer} has acknowledged {first.written}, which host{reader} does not have"
            )


def no_lost_write(probes: Probes, acknowledged: Collection[str]) -> None:
    for host, probe in probes.items():
        if probe.keys is not None and (missing := sorted(set(acknowledged) - probe.keys)):
            raise LostWrite(f"host{host} lacks {len(missing)} keys, from {missing[0]} to {missing[-1]}")


def things_work(model: Model, probes: Probes) -> None:
    """The store and the site work exactly when the model says so, which lets the model judge the status."""
    for host in sorted(model.dependable):
        probe = probes[host]
        if (model.has_quorum and probe.keys is None) or (model.accepts_writes and not probe.written):
            raise Outage(f"the member of host{host} fails: {probe.error}")
        if probe.written and not model.accepts_writes:
            raise WrongResult(f"host{host} acknowledges writes, although the store is full or has no quorum")
    for host in sorted(model.proxies - model.lost - model.slow) if model.accepts_writes else ():
        if not probes[host].serves_site:
            raise Outage(f"the proxy of host{host} does not serve the site")


def members_are_as_commanded(model: Model, probes: Probes) -> None:
    for host in sorted(model.dependable) if model.has_quorum else ():
        listed = probes[host].listed_members
        if listed.keys() != model.members:
            raise WrongResult(f"the members are {_names(listed)}, and should be {_names(model.members)}")
        for member, is_learner in listed.items():
            if is_learner and member in model.voters:
                raise WrongResult(f"host{member} has joined a healthy cluster, but gets no vote")
            if member in model.newcomers and probes[member].is_learner != is_learner:
                raise WrongResult(
                    f"the member list shows host{member} as a {'learner' if is_learner else 'voter'}, "
                    f"but its own status has is_learner={probes[member].is_learner}"
                )


def archive_is_as_commanded(model: Model, probes: Probes) -> None:
    for host in sorted(model.dependable) if model.accepts_writes and not model.is_restart_due else ():
        delay_s = probes[host].archive_delay_s
        if (delay_s is not None) != model.archives:
            raise WrongResult(f"the member of host{host} has not followed the archive settings")
        if model.archive_works and delay_s is not None and delay_s > ARCHIVE_DELAY_S:
            raise WrongResult(f"host{host} reports that the archive is {delay_s:.0f} s behind")


def hosts_are_as_commanded(model: Model, listed: Mapping[int, Listed]) -> None:
    roles = {host: row.role for host, row in listed.items()}
    expected = dict.fromkeys(model.members, "member") | dict.fromkeys(model.plain, "plain")
    if roles != expected:
        raise WrongResult(f"`kvctl host list` shows the roles {roles}, and should show {expected}")


def conditions_are_true(model: Model, listed: Mapping[int, Listed]) -> None:
    ok = {host for host, row in listed.items() if row.condition == "ok"}
    if ok & model.lost:
        raise WrongStatus(f"`kvctl host list` shows {_names(ok & model.lost)} as ok after a power failure")
    if model.accepts_writes and model.archive_fails and model.dependable <= ok:
        raise WrongStatus("`kvctl host list` shows the member hosts as ok, although the archive fails")
    for host in sorted(model.running - ok):
        if model.is_ok(host):
            raise WrongStatus(
                f"`kvctl host list` shows host{host} as {listed[host].condition}, although it works"
            )


def status_is_true(model: Model, host: int, exit_status: int, output: str) -> None:
    is_ok = model.is_ok(host)
    if is_ok and exit_status != 0 and not _reports_only_slow_members(model, output):
        raise WrongStatus(f"`kvctl status` fails on host{host}, although everything works:\n{output}")
    if is_ok is False and exit_status != 1:
        fault = "the store is full" if model.is_full else "the archive fails"
        fault = fault if model.has_quorum else "there is no quorum"
        raise WrongStatus(f"`kvctl status` exits with {exit_status} on host{host}, although {fault}")


def _reports_only_slow_members(model: Model, output: str) -> bool:
    """Returns whether the status has problems, and each says that a slow member is behind. That member may also have
    caught up, so the problem is not required."""
    problems = re.findall(r"^problem: (.*)", output, re.MULTILINE)
    lags = [rf"the member host{host} is \d+ s behind the others" for host in model.slow]
    return bool(problems) and all(any(re.match(lag, problem) for lag in lags) for problem in problems)


def _names(hosts: Iterable[int]) -> str:
    return ", ".join(f"host{host}" for host in sorted(hosts))
