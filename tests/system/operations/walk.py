"""Runs one walk. __main__.py starts this module in new namespaces, so all hosts end with it."""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.compat.released.secure_cluster import Installation
from tests.system.operations import actions, checks, recovery
from tests.system.operations.checks import Outage, Violation, WrongResult, WrongStatus
from tests.system.operations.cluster import Cluster, eventually
from tests.system.operations.model import Model
from tests.system.operations.steps import RULES, Step, plan
from tools.launcher.hosts import make_bridge

ACTIONS = {
    rule.__name__: getattr(recovery, rule.__name__, None) or getattr(actions, rule.__name__) for rule in RULES
}


def walk(cluster: Cluster, steps: list[Step]) -> Iterator[Violation]:
    """Founds a cluster, takes the steps, and yields what goes wrong.

    A wrong status leaves the cluster as the model describes it, so the walk continues, without further checks of the
    status. Any other violation ends the walk.
    """
    started, checks_status = time.monotonic(), True
    try:
        actions.found(cluster)
        eventually(partial(check_cluster, cluster, Model()))
        for number, step in enumerate(steps, 1):
            cluster.transcript.add(f"\n# Step {number}, at {time.monotonic() - started:.0f} s: {step}")
            take(cluster, step)
            try:
                if checks_status:
                    check_reports(cluster, step.after, witnesses(step, number))
            except WrongStatus as violation:
                checks_status = False
                yield violation
    except Violation as violation:
        yield violation


def take(cluster: Cluster, step: Step) -> None:
    """Runs the commands of a step, and waits until the cluster is as the model describes it."""
    try:
        ACTIONS[step.action](cluster, step)
    except Outage:
        cluster.probe()  # A second cluster or a lost write would explain the outage, and matters more.
        raise
    for host in step.before.slow - step.after.slow:
        cluster.hosts[host].set_slow(False)
    eventually(partial(check_cluster, cluster, step.after))


def witnesses(step: Step, number: int) -> list[int]:
    """Returns the hosts on which `kvctl status` runs. To save CPU time, those that a step leaves alone take turns."""
    judged = [host for host in sorted(step.after.running) if step.after.is_ok(host) is not None]
    return [host for host in judged if host in step.hosts or host == judged[number % len(judged)]]


def check_cluster(cluster: Cluster, model: Model) -> None:
    probes = cluster.probe()
    for host in cluster.running().values():
        if not host.up.is_running:
            raise Outage(f"`kvctl up` has exited on {host.name}: {host.up.lines[-1:]}")
        host.announce_site()
    checks.things_work(model, probes)
    checks.members_are_as_commanded(model, probes)
    checks.archive_is_as_commanded(model, probes)
    secret = (cluster.directory / "cluster.secret").read_bytes().strip()
    for number in filter(model.is_ok, model.plain - model.lost):
        for path in filter(Path.is_file, cluster.hosts[number].directory.glob("*")):
            with contextlib.suppress(FileNotFoundError):
                if secret in path.read_bytes():
                    raise WrongResult(
                        f"host{number} has no member, but has the cluster's secret in {path.name}"
                    )


def check_reports(cluster: Cluster, model: Model, hosts: list[int]) -> None:
    """Checks `kvctl host list`, and `kvctl status` on the hosts."""

    def check_host_list() -> None:
        listed = cluster.host_list(cluster.operator(model))
        checks.hosts_are_as_commanded(model, listed)
        checks.conditions_are_true(model, listed)

    def check_status(host: int) -> None:
        result = cluster.hosts[host].query("status")
        checks.status_is_true(model, host, result.returncode, result.stdout + result.stderr)

    if model.has_quorum:
        eventually(check_host_list)
    for host in hosts:
        eventually(partial(check_status, host))


def cpu_seconds() -> float:
    """Returns the CPU time of all processes in this PID namespace, including those that have exited."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            ticks += sum(map(int, path.read_text().rpartition(")")[2].split()[11:15]))  # utime to cstime
    return ticks / os.sysconf("SC_CLK_TCK")


def main(tree: str, directory: str, seed: str, length: str) -> int:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))  # Process 1 of a namespace would ignore the signal.
    os.chdir(directory)
    make_bridge()
    cluster, status = Cluster(Installation(Path(tree), Path(directory))), 0
    for violation in walk(cluster, plan(int(seed), int(length))):
        cluster.transcript.comment(f"VIOLATION: {violation}")
        print(violation)
        status = 1
    counts = cluster.application.counts
    print(f"{counts['writes']} writes, {counts['visits']} visits, {cpu_seconds():.0f} CPU seconds")
    return status


if __name__ == "__main__":
    status = main(*sys.argv[1:])
    sys.stdout.flush()
    os._exit(status)  # The application's threads are still using the client.
