"""One run: a cluster, its clients and its faults, and then the checks.

campaign.py starts processes that make one run after another, each within its own namespaces. Standard input has the
plan of a run, and a line when it may begin. The process writes a line when everything is built, one when the cluster is
gone, and at last the result.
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
from tests.system.chaos.faults import Pattern, Scene, Story, add_member, cause_faults
from tests.system.chaos.findings import Findings, Target
from tests.system.chaos.machines import deploy, patience, prepare
from tests.system.chaos.upgrade import succeed_all, upgrade_all

START_LIMIT_S = 300.0
"""Long, because the machine may be busy with other runs."""
SERVES_AGAIN_S = 30.0
"""After the last fault, every member must answer linearizable reads within this time."""

MEMORY_MAX_MIB, DESCRIPTORS_MAX = 512, 500


@dataclass(frozen=True)
class Plan:
    """What a run consists of.

    program: the server's command. older: that of the version that members have at first, if they are to be upgraded
    meanwhile; one word if they are etcd's. relay: some clients go through `kvstore grpc-proxy`. more: there is one
    member more, without a vote: "later" for a learner, "never" for a read-only member. new_leads: the first upgraded
    member leads at once.
    routing: clients use proxies that learn from the store where instances are.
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
    more: str = ""
    new_leads: bool = False
    routing: bool = False


def main(clocks):
    """clocks: the library that gives members wall clocks of their own, if any."""
    prepare()
    preload(Path(clocks) if clocks else None)
    try:
        _run_plans(own_clocks=bool(clocks))
    except BaseException:
        traceback.print_exc()
        os._exit(1)  # at once, and with it every process in this namespace


def _run_plans(*, own_clocks):
    """One after another, as long as they come."""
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
        result = asyncio.run(_run(plan, deployment, clients, own_clocks=own_clocks))
        print(json.dumps(vars(result)), flush=True)


async def _run(plan, deployment, clients, *, own_clocks):
    run, found, failed = _Run(plan, deployment, clients, own_clocks), None, ""
    try:
        await run.run()
    except Violation as violation:
        found = violation
        for machine in deployment.machines:
            machine.kill()
            with contextlib.suppress(OSError):  # it has no data yet, or any more, or its disk fails
                shutil.copytree(machine.data_dir, plan.folder / f"{machine.name}.data", dirs_exist_ok=True)
    except Exception as problem:
        failed = "".join(traceback.format_exception(problem))
    deployment.end()
    seconds = time.monotonic() - run.story.begun
    print("over", flush=True)
    if failed:  # the end of the history may be missing
        clients.kill()
        findings = Findings(failed=failed)
    else:
        findings = await clients.judge(plan.size, found, run.story.faults)
        run.story.tell(f"calls that succeeded in each second: {findings.rates}")
    findings.story, findings.seconds, findings.served_again_s = run.story.lines, seconds, run.served_again_s
    return findings


class _Run:
    def __init__(self, plan, deployment, clients, own_clocks):
        self.plan = plan
        self.own_clocks = own_clocks
        self.deployment = deployment
        self.clients = clients
        self.story = Story()
        self.served_again_s = 0.0

    async def run(self):
        """Raises Violation for what shows before the history is complete."""
        plan, deployment = self.plan, self.deployment
        for machine in deployment.machines:
            machine.start()
        async with self.client() as admin:
            await until_done(lambda: admin.get("ready"), START_LIMIT_S)
            if plan.more:
                machine = deployment.add_machine()
                machine.votes = plan.more
                await until_done(lambda: add_member(admin, machine), START_LIMIT_S)
                deployment.machines.append(machine)
                machine.join(deployment.machines)
                machine.start()
            relay = deployment.start_relay() if plan.relay else ""
            await self.clients.begin(Target(deployment.endpoints, deployment.tls, relay))
            self.story.tell("clients begin")
            scene = Scene(deployment, Random(plan.seed), admin, self.story, self.own_clocks)
            await asyncio.gather(
                cause_faults(scene, plan.faults, plan.seconds, self.clients.have_been_served),
                succeed_all(scene) if len(plan.older) == 1 else upgrade_all(scene, new_leads=plan.new_leads),
            )
        self.story.tell("all faults are over")
        await self.check_serves_again(relay)
        await self.clients.end(deployment.endpoints)
        self.story.tell("all members have the same data, and all watches are complete")
        if plan.older:
            for machine in deployment.machines:
                await asyncio.to_thread(machine.end, signal.SIGTERM)
            for machine in deployment.machines:
                machine.start()
            await self.check_serves_again(relay)
            await self.clients.read_again()
            self.story.tell("all members have opened the data again")

    def client(self, *endpoints):
        return Client(endpoints or self.deployment.endpoints, timeout_s=2.0, tls=self.deployment.tls)

    async def check_serves_again(self, relay):
        begun = time.monotonic()
        for machine in self.deployment.machines:
            if machine.exit_status is not None or machine.own_exits:
                status = machine.exit_status or machine.own_exits
                raise Violation("exited", f"{machine.name} ended by itself, with {status}")
        names = {machine.endpoint: machine.name for machine in self.deployment.machines}
        if relay:
            names[relay] = "the relay"
        deadline = begun + patience() * SERVES_AGAIN_S
        await asyncio.gather(*(self.check_answers(endpoint, names[endpoint], deadline) for endpoint in names))
        self.served_again_s = time.monotonic() - begun
        for machine in self.deployment.machines:
            memory_mib, descriptors = machine.levels
            self.story.tell(f"{machine.name} has {memory_mib} MiB and {descriptors} descriptors")
            if memory_mib > MEMORY_MAX_MIB or descriptors > DESCRIPTORS_MAX:
                raise Violation("levels", f"{machine.name} has {memory_mib} MiB, {descriptors} descriptors")

    async def check_answers(self, endpoint, name, deadline):
        async with self.client(endpoint) as client:
            try:
                await until_done(lambda: client.get("ready"), deadline - time.monotonic())
            except ClientError as error:
                text = f"{name} does not answer {SERVES_AGAIN_S:g} s after the last fault: {error!r}"
                raise Violation("unavailable", text) from None
