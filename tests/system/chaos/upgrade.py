"""Upgrades the members of an older version one by one, while other faults are injected.

Both versions get to lead: some runs upgrade the old leader last, and others move the leadership to each upgraded
member. If the cluster starts as etcd, kvstore members copy the etcd members' logs and then take over.
"""

import asyncio
import contextlib
import signal

from kvstore.client.endpoints import parse_endpoints
from kvstore.client.errors import ClientError
from kvstore.client.rpc.methods import MOVE_LEADER
from kvstore.guarantees.session import until_done
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.system.chaos.faults import CannotInject

RESTART_LIMIT_S, TAKEOVER_LIMIT_S = 60.0, 120.0
CAUGHT_UP_MESSAGE = "caught up with etcd"
MIXED_VERSIONS_S = 1.0
"""The pause after an upgrade step, during which members of both versions serve clients together."""


async def upgrade_all(context, *, upgraded_leads):
    while old_machines := [machine for machine in context.deployment.machines if machine.newer]:
        leader = await _leader(context)
        followers = [machine for machine in old_machines if machine is not leader]
        machine = context.random.choice(followers or old_machines)
        leader_description = (
            "nobody" if leader is None else f"{leader.name}, {'old' if leader.newer else 'new'},"
        )
        try:
            with context.reserved(lambda each: each is machine):  # noqa: B023
                await asyncio.to_thread(machine.end, signal.SIGTERM)
                machine.upgrade()
                context.timeline.record(f"{machine.name} is upgraded, while {leader_description} leads")
                machine.start()
        except CannotInject:
            await asyncio.sleep(0.1)
            continue
        with contextlib.suppress(ClientError):  # another fault may have stopped it
            status = await until_done(lambda: context.client.status(machine.endpoint), RESTART_LIMIT_S)  # noqa: B023
            if upgraded_leads and (leader := await _leader(context)) is not None:
                [endpoint] = parse_endpoints(leader.endpoint)
                request = pb.MoveLeaderRequest(targetID=status.member_id)
                await context.client.caller.at(endpoint, MOVE_LEADER, request, write=True)
        await asyncio.sleep(MIXED_VERSIONS_S)


async def _leader(context):
    for machine in context.deployment.machines:
        with contextlib.suppress(ClientError, TimeoutError):
            async with asyncio.timeout(1):
                status = await context.client.status(machine.endpoint)
                if status.leader == status.member_id:
                    return machine
    return None


async def take_over_all(context):
    """Starts kvstore alongside every etcd member, stops etcd on one machine first, and then on the others."""
    machines = context.random.sample(context.deployment.machines, len(context.deployment.machines))
    for machine in machines:
        await until_done(lambda m=machine: _save_snapshot(context, m), TAKEOVER_LIMIT_S)
        await _with_machine(context, machine, machine.follow)
    context.timeline.record("kvstore follows every etcd")
    for machine in machines:
        await _wait_caught_up(context, machine)
    for number, machine in enumerate(machines):
        # Without a quorum, etcd is slow to stop gracefully, and serves stale data meanwhile.
        stop_signal = signal.SIGKILL if number else context.random.choice((signal.SIGTERM, signal.SIGKILL))
        await _with_machine(context, machine, lambda m=machine, by=stop_signal: m.take_over(by))
        context.timeline.record(
            f"kvstore takes the place of {machine.name}'s etcd, ended by {stop_signal.name}"
        )
        if not number:
            await asyncio.sleep(MIXED_VERSIONS_S)


async def _save_snapshot(context, machine):
    try:
        await context.client.save_snapshot(machine.snapshot, machine.endpoint)
    except OSError as problem:  # the machine's disk is full or broken
        raise ClientError(str(problem)) from None


async def _with_machine(context, machine, action):
    """Waits until no fault has reserved the machine, and then runs `action` in a thread with the machine reserved."""
    while machine.reserved:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    machine.reserved = True
    try:
        await asyncio.to_thread(action)
    finally:
        machine.reserved = False


async def _wait_caught_up(context, machine):
    async with asyncio.timeout(TAKEOVER_LIMIT_S):
        while CAUGHT_UP_MESSAGE not in machine.log_path.read_text(errors="replace"):
            if machine.successor is not None and machine.successor.poll():  # its disk was full, for example
                await until_done(lambda: _save_snapshot(context, machine), TAKEOVER_LIMIT_S)
                await _with_machine(context, machine, machine.follow)
            await asyncio.sleep(0.5)
