"""Members of an older version are upgraded one by one, while other faults go on. Both versions lead in turn: in some
runs the old leader is upgraded last, in others the first upgraded member leads from then on.

The members of an etcd cluster are followed by kvstore's, which take their place."""

import asyncio
import contextlib
import signal

from kvstore.client.endpoints import parse_endpoints
from kvstore.client.errors import ClientError
from kvstore.client.rpc.methods import MOVE_LEADER
from kvstore.guarantees.session import until_done
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.system.chaos.faults import Impossible

SERVES_LIMIT_S, SUCCESSION_LIMIT_S = 60.0, 120.0
CAUGHT_UP = "level with etcd"
BETWEEN_S = 1.0
"""While which members of both versions serve clients together."""


async def upgrade_all(scene, *, new_leads):
    while older := [machine for machine in scene.deployment.machines if machine.newer]:
        leader = await _leader(scene)
        followers = [machine for machine in older if machine is not leader]
        machine = scene.random.choice(followers or older)
        version = "nobody" if leader is None else f"{leader.name}, {'old' if leader.newer else 'new'},"
        try:
            with scene.reserved(lambda each: each is machine):  # noqa: B023
                await asyncio.to_thread(machine.end, signal.SIGTERM)
                machine.upgrade()
                scene.story.tell(f"{machine.name} is upgraded, while {version} leads")
                machine.start()
        except Impossible:
            await asyncio.sleep(0.1)
            continue
        with contextlib.suppress(ClientError):  # another fault may have stopped it
            status = await until_done(lambda: scene.client.status(machine.endpoint), SERVES_LIMIT_S)  # noqa: B023
            if new_leads and (leader := await _leader(scene)) is not None:
                [endpoint] = parse_endpoints(leader.endpoint)
                request = pb.MoveLeaderRequest(targetID=status.member_id)
                await scene.client.caller.at(endpoint, MOVE_LEADER, request, write=True)
        await asyncio.sleep(BETWEEN_S)


async def _leader(scene):
    for machine in scene.deployment.machines:
        with contextlib.suppress(ClientError, TimeoutError):
            async with asyncio.timeout(1):
                status = await scene.client.status(machine.endpoint)
                if status.leader == status.member_id:
                    return machine
    return None


async def succeed_all(scene):
    """Ends etcd on one machine first, and then on the others."""
    machines = scene.random.sample(scene.deployment.machines, len(scene.deployment.machines))
    for machine in machines:
        await until_done(lambda m=machine: _save(scene, m), SUCCESSION_LIMIT_S)
        await _with_machine(scene, machine, machine.follow)
    scene.story.tell("kvstore follows every etcd")
    for machine in machines:
        await _wait_level(scene, machine)
    for number, machine in enumerate(machines):
        # An etcd without a majority takes long to stop in order, and goes on answering from what it has.
        ended_by = signal.SIGKILL if number else scene.random.choice((signal.SIGTERM, signal.SIGKILL))
        await _with_machine(scene, machine, lambda m=machine, by=ended_by: m.succeed(by))
        scene.story.tell(f"kvstore takes the place of {machine.name}'s etcd, ended by {ended_by.name}")
        if not number:
            await asyncio.sleep(BETWEEN_S)


async def _save(scene, machine):
    try:
        await scene.client.save_snapshot(machine.snapshot, machine.endpoint)
    except OSError as problem:  # of its disk, which is full or fails
        raise ClientError(str(problem)) from None


async def _with_machine(scene, machine, action):
    """Waits until no other fault has the machine."""
    while machine.reserved:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    machine.reserved = True
    try:
        await asyncio.to_thread(action)
    finally:
        machine.reserved = False


async def _wait_level(scene, machine):
    async with asyncio.timeout(SUCCESSION_LIMIT_S):
        while CAUGHT_UP not in machine.log_path.read_text(errors="replace"):
            if machine.successor is not None and machine.successor.poll():  # its disk was full, for example
                await until_done(lambda: _save(scene, machine), SUCCESSION_LIMIT_S)
                await _with_machine(scene, machine, machine.follow)
            await asyncio.sleep(0.5)
