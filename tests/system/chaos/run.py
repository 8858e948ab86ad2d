"""Executes one run: starts a cluster and its clients, injects faults, and checks the results.

campaign.py starts worker processes, each in its own namespaces, that execute one run after another. For each run, a
worker reads a pickled Plan from stdin, prints "built" when the machines are ready, and waits for a line on stdin. It
prints "over" when the cluster has been removed, and finally the Findings as JSON.
"""

import asyncio
import contextlib
import json
import os
import pickle
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.guarantees.history import Violation
from kvstore.guarantees.session import until_done
from tests.support.forked import preload
from tests.system.chaos.clients import Clients
from tests.system.chaos.faults import FaultContext, Pattern, Timeline, add_member, inject_faults
from tests.system.chaos.findings import Findings, Target
from tests.system.chaos.machines import deploy, load_factor, prepare
from tests.system.chaos.upgrade import take_over_all, upgrade_all

START_LIMIT_S = 300.0
"""The time limit for the cluster's start. It is long because the host may be busy with other runs."""
RECOVERY_LIMIT_S = 30.0
"""After the last fault, every member must serve linearizable reads within this time."""

MEMORY_MAX_MIB, DESCRIPTORS_MAX = 512, 500


@dataclass(frozen=True)
class Plan:
    """The parameters of one run.

    Attributes:
        program: The server's command.
        older: The command that the members start with, if they are upgraded during the run. A command of one word is
            the path of etcd.
        relay: Whether some clients connect through `kvstore grpc-proxy`.
        extra_member: Adds a non-voting member: "later" for a learner, or "never" for a read-only member.
        upgraded_leads: Whether each member is made the leader as soon as it is upgraded.
        routing: Whether the clients send HTTP requests through proxies (routing.py).
    """

    seed: int
    folder: Path
    certificates: Path
    program: Sequence[str]
    size: int
    seconds: float
    faults: Pattern
    think_s: float
    file_system: str
    older: Sequence[str] = ()
    relay: bool = False
    extra_member: str = ""
    upgraded_leads: bool = False
    routing: bool = False


def main(clock_library):
    """Runs a worker. `clock_library` is the path of the library that gives members fake wall clocks, or ""."""
    prepare()
    preload(Path(clock_library) if clock_library else None)
    try:
        _run_plans(has_fake_clocks=bool(clock_library))
    except BaseException:
        traceback.print_exc()
        os._exit(1)  # exit immediately; the kernel then kills every process in this PID namespace


def _run_plans(*, has_fake_clocks):
    """Executes the plans from stdin until it is closed."""
    while True:
        try:
            plan = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        clients = Clients(plan.folder, plan.seed, plan.think_s, routing=plan.routing)
        program = plan.older or plan.program
        deployment = deploy(plan.folder, plan.certificates, plan.size, program, plan.file_system)
        for machine in deployment.machines:
            machine.newer = plan.program if plan.older else ()
            machine.build()
        print("built", flush=True)
        if not sys.stdin.buffer.readline():
            return
        result = asyncio.run(_run(plan, deployment, clients, has_fake_clocks=has_fake_clocks))
        print(json.dumps(vars(result)), flush=True)


async def _run(plan, deployment, clients, *, has_fake_clocks):
    run, earlier_violation, failed = _Run(plan, deployment, clients, has_fake_clocks), None, ""
    try:
        await run.run()
    except Violation as violation:
        earlier_violation = violation
    except Exception as problem:
        failed = "".join(traceback.format_exception(problem))
    # The timeline is saved now, in case this worker fails before it has reported its findings.
    (plan.folder / "timeline.txt").write_text("\n".join([*run.timeline.lines, failed]))
    if earlier_violation or failed:
        for machine in deployment.machines:
            machine.kill()
            with contextlib.suppress(OSError):  # the data directory may be missing, or the disk broken
                shutil.copytree(machine.data_dir, plan.folder / f"{machine.name}.data", dirs_exist_ok=True)
    deployment.end()
    seconds = time.monotonic() - run.timeline.started_at
    print("over", flush=True)
    if failed:  # the history may be incomplete, so it cannot be checked
        clients.kill()
        findings = Findings(failed=failed)
    else:
        findings = await clients.check_history(plan.size, earlier_violation, run.timeline.faults)
        run.timeline.record(f"requests that succeeded in each second: {findings.rates}")
    findings.timeline, findings.seconds, findings.recovery_s = run.timeline.lines, seconds, run.recovery_s
    return findings


class _Run:
    def __init__(self, plan, deployment, clients, has_fake_clocks):
        self.plan = plan
        self.has_fake_clocks = has_fake_clocks
        self.deployment = deployment
        self.clients = clients
        self.timeline = Timeline()
        self.recovery_s = 0.0

    async def run(self):
        """Raises Violation for any problem that is detected before the history is complete."""
        plan, deployment = self.plan, self.deployment
        for machine in deployment.machines:
            machine.start()
        async with self.client() as admin:
            await until_done(lambda: admin.get("ready"), START_LIMIT_S)
            if plan.extra_member:
                machine = deployment.add_machine()
                machine.votes = plan.extra_member
                await until_done(lambda: add_member(admin, machine), START_LIMIT_S)
                deployment.machines.append(machine)
                machine.join(deployment.machines)
                machine.start()
            relay = deployment.start_relay() if plan.relay else ""
            await self.clients.begin(Target(deployment.endpoints, deployment.tls, relay))
            self.timeline.record("clients begin")
            context = FaultContext(deployment, Random(plan.seed), admin, self.timeline, self.has_fake_clocks)
            await asyncio.gather(
                inject_faults(context, plan.faults, plan.seconds, self.clients.have_enough_responses),
                take_over_all(context)
                if len(plan.older) == 1
                else upgrade_all(context, upgraded_leads=plan.upgraded_leads),
            )
        self.timeline.record("all faults are over")
        await self.check_recovery(relay)
        await self.clients.end(deployment.endpoints)
        self.timeline.record("all members have the same data, and all watches are complete")
        if plan.older:
            for machine in deployment.machines:
                await asyncio.to_thread(machine.end, signal.SIGTERM)
            for machine in deployment.machines:
                machine.start()
            await self.check_recovery(relay)
            await self.clients.read_again()
            self.timeline.record("all members have opened the data again")

    def client(self, *endpoints):
        return Client(endpoints or self.deployment.endpoints, timeout_s=2.0, tls=self.deployment.tls)

    async def check_recovery(self, relay):
        started_at = time.monotonic()
        for machine in self.deployment.machines:
            if machine.exit_status is not None or machine.unexpected_exits:
                status = machine.exit_status or machine.unexpected_exits
                raise Violation("exited", f"{machine.name} exited unexpectedly with status {status}")
        names = {machine.endpoint: machine.name for machine in self.deployment.machines}
        if relay:
            names[relay] = "the relay"
        deadline = started_at + load_factor() * RECOVERY_LIMIT_S
        await asyncio.gather(
            *(self.check_responds(endpoint, names[endpoint], deadline) for endpoint in names)
        )
        self.recovery_s = time.monotonic() - started_at
        for machine in self.deployment.machines:
            memory_mib, descriptors = machine.resource_usage
            self.timeline.record(f"{machine.name} has {memory_mib} MiB and {descriptors} descriptors")
            if memory_mib > MEMORY_MAX_MIB or descriptors > DESCRIPTORS_MAX:
                raise Violation("levels", f"{machine.name} has {memory_mib} MiB, {descriptors} descriptors")

    async def check_responds(self, endpoint, name, deadline):
        async with self.client(endpoint) as client:
            try:
                await until_done(lambda: client.get("ready"), deadline - time.monotonic())
            except ClientError as error:
                text = f"{name} does not respond {RECOVERY_LIMIT_S:g} s after the last fault: {error!r}"
                raise Violation("unavailable", text) from None
