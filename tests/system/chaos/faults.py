"""The faults. Each is an async context manager that injects the fault, yields its description, and repairs it on exit.

Several faults are active concurrently. A fault that pauses or kills a process reserves its machine, so that no
other fault touches that process. Network faults may overlap on one machine.
"""

import asyncio
import contextlib
import functools
import os
import shutil
import signal
import time
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random

from kvstore.client import Client
from kvstore.client.errors import ClientError, PermissionDenied
from kvstore.client.rpc.methods import MEMBER_ADD_READ_ONLY
from kvstore.guarantees.history import Violation
from kvstore.guarantees.session import until_done
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.system.chaos.machines import Deployment, Machine, load_factor
from tests.system.chaos.processes import set_clock
from tools.launcher.hosts import CLIENT_ADDRESS, run_shell

SLOW_LINKS_KBIT = (512, 4096)
CHANGE_LIMIT_S = 300.0
"""The time limit for a membership or authentication change. It is long because other faults, and other processes on the
test host, delay the change."""
SLOW_DISK_WRITES_PER_S = 20
SPARE_MEMORY_BYTES = 4 << 20
EXTENSION_FACTOR_MAX = 3
GUEST = "guest"
QUORUM_LOSS_PROBABILITY = 0.1
"""The probability that a fault is injected even though it leaves the cluster without a quorum."""


class CannotInject(Exception):
    """The fault cannot be injected in the cluster's current state."""


@dataclass
class Timeline:
    """The events of a run, with their times in seconds since its start."""

    started_at: float = field(default_factory=time.monotonic)
    lines: list[str] = field(default_factory=list)
    faults: list[float] = field(default_factory=list)
    """The monotonic time at which each fault began."""

    def record(self, text):
        self.lines.append(f"{time.monotonic() - self.started_at:7.2f} s  {text}")


@dataclass
class FaultContext:
    """The state that all faults of a run share. `client` is for administration, and its requests are not recorded."""

    deployment: Deployment
    random: Random
    client: Client
    timeline: Timeline
    has_fake_clocks: bool = False
    is_auth_enabled: bool = False
    has_grown: bool = False
    unavailable: Counter[str] = field(default_factory=Counter)
    """The number of active faults that make each machine unavailable, by the machine's name."""

    @contextlib.contextmanager
    def reserved(self, is_eligible=lambda machine: True):
        """Yields a random eligible machine. No other fault touches its process until the block exits."""
        free = [each for each in self.deployment.machines if not each.reserved and is_eligible(each)]
        if not free:
            raise CannotInject
        machine = self.random.choice(free)
        with self.counted_as_unavailable(machine):
            machine.reserved = True
            try:
                yield machine
            finally:
                machine.reserved = False

    @contextlib.contextmanager
    def counted_as_unavailable(self, machine):
        """Counts the machine as unavailable during the block.

        If the cluster would lose its quorum, raises CannotInject except with QUORUM_LOSS_PROBABILITY. Without a quorum
        all clients are blocked, and produce no responses to check.
        """
        unavailable_names = {machine.name, *(+self.unavailable)}  # unary + drops the zero counts
        if (
            2 * len(unavailable_names) >= len(self.deployment.machines)
            and self.random.random() > QUORUM_LOSS_PROBABILITY
        ):
            raise CannotInject
        self.unavailable[machine.name] += 1
        try:
            yield
        finally:
            self.unavailable[machine.name] -= 1


def machine_fault(text, inject, repair, is_eligible=lambda machine: True):
    """Returns a fault that reserves one machine for which `is_eligible` is true. `inject` and `repair` are called with
    that machine, in a thread."""

    @asynccontextmanager
    async def fault(context):
        with context.reserved(is_eligible) as machine:
            await asyncio.to_thread(inject, machine)
            yield f"{machine.name} {text}"
            await asyncio.to_thread(repair, machine)

    return fault


@asynccontextmanager
async def vanished(context):
    """Kills a member without sending FIN or RST, so that the connections of its peers and clients stay open."""
    with context.reserved() as machine:
        others = [each for each in context.deployment.machines if each is not machine]
        addresses = [CLIENT_ADDRESS, *(each.address for each in others)]
        machine.block(*addresses)
        machine.shell("iptables -I OUTPUT ! -o lo -j DROP")
        machine.kill()
        yield f"{machine.name} vanishes"
        machine.shell("iptables -D OUTPUT ! -o lo -j DROP")
        machine.unblock(*addresses)
        machine.start()


# The network


def partition_fault(text, links):
    """Returns a fault that drops packets between members, while clients still reach all of them. `links` is called with
    one machine and the list of the others, and returns the (receiver, sender) pairs to cut."""

    @asynccontextmanager
    async def fault(context):
        machine, *others = context.random.sample(
            context.deployment.machines, len(context.deployment.machines)
        )
        blocked_links = [(receiver, sender.address) for receiver, sender in links(machine, others)]
        with context.counted_as_unavailable(machine):
            for receiver, sender in blocked_links:
                receiver.block(sender)
            yield text.format(machine, *others)
            for receiver, sender in blocked_links:
                receiver.unblock(sender)

    return fault


@asynccontextmanager
async def flapping(context):
    receiver, sender = context.random.sample(context.deployment.machines, 2)

    async def flap():
        while True:
            receiver.block(sender.address)
            try:
                await asyncio.sleep(context.random.uniform(0.1, 0.6))
            finally:
                receiver.unblock(sender.address)
            await asyncio.sleep(context.random.uniform(0.1, 0.6))

    task = asyncio.create_task(flap())
    yield f"the link from {sender.name} to {receiver.name} flaps"
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


@asynccontextmanager
async def slow_link(context):
    machine = context.random.choice(
        [each for each in context.deployment.machines if not each.is_slow] or [None]
    )
    if machine is None:
        raise CannotInject
    machine.is_slow = True
    rate = context.random.choice(SLOW_LINKS_KBIT)
    machine.shell(f"tc qdisc add dev eth0 root tbf rate {rate}kbit burst 16kb latency 400ms")
    yield f"{machine.name} sends at {rate} kbit/s"
    machine.shell("tc qdisc del dev eth0 root")
    machine.is_slow = False


@asynccontextmanager
async def reset(context):
    """Responds to all TCP packets for one machine with RST, for 0.3 s."""
    machine = context.random.choice(context.deployment.machines)
    rule = "INPUT -i eth0 -p tcp -j REJECT --reject-with tcp-reset"
    machine.shell(f"iptables -I {rule}")
    await asyncio.sleep(0.3)
    machine.shell(f"iptables -D {rule}")
    yield f"connections to {machine.name} were reset"


# The disk


@asynccontextmanager
async def blackout(context):
    """Cuts the power of all machines at the same time."""
    machines = context.deployment.machines
    if any(machine.reserved for machine in machines):
        raise CannotInject
    with contextlib.ExitStack() as stack:
        for machine in machines:
            machine.reserved = True
            stack.callback(setattr, machine, "reserved", False)
        for machine in machines:
            machine.cut_power()
        yield "all machines have a power cut"
        await asyncio.gather(*(asyncio.to_thread(machine.restore_power) for machine in machines))


@asynccontextmanager
async def disk_full(context):
    """Fills a member's disk. The member may exit when it cannot write, and is then restarted once there is space."""
    with context.reserved() as machine:
        ballast = machine.data_dir.parent / "ballast"
        free = os.statvfs(ballast.parent)
        # fallocate fails if the member has used some of the space meanwhile, so dd is the fallback.
        fill = f"fallocate -l {free.f_bavail * free.f_frsize} {ballast}"
        await asyncio.to_thread(run_shell, f"{fill} 2>&1 || dd if=/dev/zero of={ballast} bs=64K 2>&1 || true")
        yield f"the disk of {machine.name} is full"
        ballast.unlink()
        run_shell(f"sync {ballast.parent}")  # otherwise the next power cut would restore the file
        # XFS frees the space after a delay, and a member exits some time after its failed write.
        await asyncio.sleep(load_factor())
        _restart_if_exited(machine)


# The machine


@asynccontextmanager
async def clock_jump(context):
    """Moves a member's wall clock by hours or weeks, and back. No lease may expire and no connection may close as a
    result."""
    machines = [
        each for each in context.deployment.machines if context.has_fake_clocks and each.clock.exists()
    ]
    if not machines:
        raise CannotInject
    machine = context.random.choice(machines)
    hours = context.random.choice((-1, 1)) * context.random.choice((1, 24, 24 * 40))
    set_clock(machine.clock, hours * 3600)
    yield f"the clock of {machine.name} is wrong by {hours:+} h"
    set_clock(machine.clock, 0)


def remove_memory_limit(machine):
    """Lifts the limit, and restarts the member if the limit has ended it. A killed member may not have exited yet, and
    a member whose storage process was killed exits later still."""
    machine.limit_memory(None)
    if machine.has_new_oom_kills():
        _restart(machine)
    else:
        _restart_if_exited(machine)


def _restart_if_exited(machine):
    if machine.exit_status is not None:
        _restart(machine)


def _restart(machine):
    machine.end(signal.SIGKILL, may_have_ended=True)
    machine.start()


# The operator


async def make_change(context, request):
    """Repeats a request until it succeeds. Raises Violation after CHANGE_LIMIT_S, or as soon as a member has exited
    outside of a fault. Nothing would restart that member, so the cluster might reject the request forever."""

    @functools.wraps(request)
    async def attempt():
        for machine in context.deployment.machines:
            if not machine.reserved and machine.exit_status is not None:
                raise Violation(
                    "exited", f"{machine.name} exited unexpectedly with status {machine.exit_status}"
                )
        await request()

    try:
        await until_done(attempt, CHANGE_LIMIT_S, context.timeline.record)
    except ClientError as error:
        text = f"{request.__name__} still fails after {CHANGE_LIMIT_S:g} s: {error!r}"
        raise Violation("unavailable", text) from None


async def add_member(client, machine):
    """Adds the machine to the cluster's membership, unless it is already a member."""
    if any(machine.peer_url in member.peer_urls for member in await client.members()):
        return
    if machine.votes == "never":
        request = pb.MemberAddRequest(peerURLs=[machine.peer_url])
        await client.caller.write(MEMBER_ADD_READ_ONLY, request)
    else:
        await client.member_add([machine.peer_url], learner=machine.votes == "later")


@asynccontextmanager
async def member_replaced(context):
    """Removes a member, and adds a new member with an empty data directory on the same machine."""
    client, deployment = context.client, context.deployment
    with context.reserved() as machine:

        async def remove():
            for member in await client.members():
                if machine.peer_url in member.peer_urls:
                    await client.member_remove(member.id)

        async def add():
            await add_member(client, machine)

        await make_change(context, remove)
        machine.end(signal.SIGKILL, may_have_ended=True)
        shutil.rmtree(machine.data_dir, ignore_errors=True)
        # Without a sync, a power cut would restore the old data, which the cluster rejects.
        await asyncio.to_thread(run_shell, f"sync {machine.data_dir.parent}")
        if machine.newer:
            machine.upgrade()
        yield f"{machine.name} is replaced by an empty member"
        await make_change(context, add)
        machine.join(deployment.machines)
        machine.start()


async def _write_as_guest(context):
    """Reads and tries to write as a read-only user who logs in with a password, and therefore uses tokens. Raises
    Violation if a write succeeds.

    A delayed write can take effect after authentication is disabled again. The write therefore deletes a key that does
    not exist, which leaves the checked history unchanged.
    """
    deployment, reads, denied = context.deployment, 0, 0
    try:
        async with Client(
            deployment.endpoints, timeout_s=1.0, tls=deployment.tls, user=GUEST, password=GUEST
        ) as guest:
            while True:
                with contextlib.suppress(ClientError):
                    await guest.get("ready")
                    reads += 1
                try:
                    await guest.delete("ready")
                except PermissionDenied:
                    denied += 1
                except ClientError:
                    pass  # the outcome is unknown
                else:
                    raise Violation("permission", "a guest has written")
                await asyncio.sleep(0.05)
    finally:
        context.timeline.record(
            f"a guest has read {reads} times, and was not allowed to write {denied} times"
        )


@asynccontextmanager
async def auth_enabled(context):
    """Enables authentication, and later disables it. The regular clients authenticate with their certificates."""
    client = context.client
    if context.is_auth_enabled:
        raise CannotInject
    context.is_auth_enabled = True

    async def enable():
        for name, password in (("root", ""), (GUEST, GUEST)):
            if name not in await client.users():
                await client.user_add(name, password, no_password=not password)
            if name not in await client.roles():
                await client.role_add(name)
            if name not in await client.user_get(name):
                await client.user_grant_role(name, name)
        await client.role_grant_permission(GUEST, "read", "ready")
        await client.auth_enable()

    await make_change(context, enable)
    guest = asyncio.create_task(_write_as_guest(context))
    yield "authentication is enabled"
    guest.cancel()
    await asyncio.wait([guest])
    if not guest.cancelled() and (error := guest.exception()):
        raise error
    await make_change(context, client.auth_disable)
    context.is_auth_enabled = False


def maintenance_fault(text, send_request):
    """Returns a fault that sends a maintenance request to one member. `send_request` is called with the client, the
    machine, and a path for a snapshot."""

    @asynccontextmanager
    async def fault(context):
        machine, result = context.random.choice(context.deployment.machines), ""
        try:
            async with asyncio.timeout(5):
                await send_request(context.client, machine, context.deployment.folder / "snapshot.db")
        except (ClientError, TimeoutError) as error:
            result = f", which failed: {error!r}"
        yield f"{machine.name} {text}{result}"

    return fault


@asynccontextmanager
async def member_added(context):
    """Permanently adds a member on a new machine, at most once per run."""
    deployment = context.deployment
    if context.has_grown:
        raise CannotInject
    context.has_grown = True
    machine = await asyncio.to_thread(deployment.add_machine)

    async def add():
        await add_member(context.client, machine)

    try:
        await make_change(context, add)
    except Violation:
        machine.remove()
        raise
    machine.join([*deployment.machines, machine])
    machine.start()
    deployment.machines.append(machine)
    yield f"{machine.name} is added"


FAULTS = {
    "kill": machine_fault("is killed", Machine.kill, Machine.start),
    "pause": machine_fault(
        "is paused",
        lambda machine: machine.signal(signal.SIGSTOP),
        lambda machine: machine.signal(signal.SIGCONT),
    ),
    "restart": machine_fault(
        "is stopped gracefully", lambda machine: machine.end(signal.SIGTERM), Machine.start
    ),
    "vanish": vanished,
    "isolate": partition_fault(
        "{0.name} is cut off from the other members",
        lambda machine, others: [(machine, peer) for peer in others] + [(peer, machine) for peer in others],
    ),
    "deaf": partition_fault(
        "{0.name} sends to the other members, and receives nothing from them",
        lambda machine, others: [(machine, peer) for peer in others],
    ),
    "split": partition_fault(  # a partial partition: the other members reach both
        "{0.name} and {1.name} do not reach each other",
        lambda machine, others: [(machine, others[0]), (others[0], machine)],
    ),
    "flap": flapping,
    "slow": slow_link,
    "reset": reset,
    "power": machine_fault("has a power cut", Machine.cut_power, Machine.restore_power),
    "blackout": blackout,
    "full": disk_full,
    "io": machine_fault("has a disk that fails", Machine.break_disk, Machine.restore_power),
    "disk": machine_fault(
        f"has a disk that is limited to {SLOW_DISK_WRITES_PER_S} writes per second",
        lambda machine: machine.slow_disk(SLOW_DISK_WRITES_PER_S),
        lambda machine: machine.slow_disk(0),
        lambda machine: "blkio" in machine.groups,
    ),
    "clock": clock_jump,
    "memory": machine_fault(  # the kernel kills the member if it needs more
        f"gets {SPARE_MEMORY_BYTES >> 20} MiB more memory at most",
        lambda machine: machine.limit_memory(SPARE_MEMORY_BYTES),
        remove_memory_limit,
        lambda machine: "memory" in machine.groups,
    ),
    "replace": member_replaced,
    "add": member_added,
    "defragment": maintenance_fault(
        "is defragmented", lambda client, machine, _: client.defragment(machine.endpoint, timeout_s=5)
    ),
    "users": auth_enabled,
    "snapshot": maintenance_fault(
        "sends a snapshot", lambda client, machine, path: client.save_snapshot(path, machine.endpoint)
    ),
}
MEMBERSHIP_FAULTS = "replace", "add"
"""The faults that change the membership. They are left out of runs in which kvstore takes over from etcd."""


@dataclass(frozen=True)
class Pattern:
    """The faults of a run and their timing.

    Each of the `lanes` concurrent tasks injects one fault after another, chosen from `names`. A fault lasts up to
    `hold_s` seconds, and is followed by a pause of up to `rest_s` seconds.
    """

    names: tuple[str, ...]
    lanes: int
    hold_s: float
    rest_s: float


async def inject_faults(context, pattern, seconds, has_enough_responses):
    """Injects faults for `seconds`, and returns when all are repaired. If the host is so busy that the clients have too
    few responses by then, it continues for up to EXTENSION_FACTOR_MAX times as long."""
    started_at = time.monotonic()

    def should_continue():
        elapsed_s = time.monotonic() - started_at
        return elapsed_s < seconds or (
            elapsed_s < EXTENSION_FACTOR_MAX * seconds and not has_enough_responses()
        )

    async def lane():
        while should_continue():
            name = context.random.choice(pattern.names)
            hold_s = context.random.uniform(0.05, 1) * pattern.hold_s
            with contextlib.suppress(CannotInject):
                async with FAULTS[name](context) as text:
                    context.timeline.record(text)
                    context.timeline.faults.append(time.monotonic())
                    await asyncio.sleep(hold_s)
                context.timeline.record(f"over: {text}")
            await asyncio.sleep(context.random.uniform(0.1, 1) * pattern.rest_s)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(pattern.lanes):
                group.create_task(lane())
    except ExceptionGroup as problems:
        if violations := problems.subgroup(Violation):
            raise violations.exceptions[0] from None
        raise
