"""Changes to the environment of running programs. Each function returns when its change is complete.

If a function's docstring contains the name of a subject, __main__.py does not expect that subject to recover.
"""

import contextlib
import resource
import signal
import time
from collections.abc import Callable

from kvstore.client import ClientError
from kvstore.client.sync import Client
from tests.system.surroundings.world import APP, PASSWORD, USER, World
from tools.launcher.hosts import address, run_shell
from tools.launcher.waiting import wait_for

ASLEEP_S = 4.0
"""How long the host sleeps: twice the TTL of the instances and locks."""
SHORT_S = 2.0
DROP_CONNECTIONS = """
ss -tnH state established '( dport = :2379 or dport = :2378 )' | awk '{ sub(".*:", "", $3); print $3 }' |
while read port; do iptables -A %s -p tcp --%sport $port -j DROP; done
"""


def _drop_connections(world, *chains):
    """Drops the packets of all established connections to the store, like a firewall or NAT that has lost its state.
    New connections work. Each chain is an iptables chain, and "s" or "d" to match the source or destination port."""
    for chain in chains:
        world.app.shell(DROP_CONNECTIONS % chain)


def first_member_is_off(world):
    """Disconnects the host silently, as in a power cut, so store-1.test does not respond. The next change reconnects
    it."""
    run_shell("ip link set m2 down")


def own_address_changes(world):
    """Changes the address and restores it, because the other programs are queried at the old address."""
    old, new = address(APP), address(APP + 1)
    world.app.shell(
        f"ip addr add {new}/16 dev eth0; ip addr del {old}/16 dev eth0; ip addr replace {new}/16 dev eth0"
    )
    time.sleep(SHORT_S)
    world.app.shell(
        f"ip addr add {old}/16 dev eth0; ip addr del {new}/16 dev eth0; ip addr replace {old}/16 dev eth0"
    )


def password_is_changed(world):
    """Changes the password and restores it, because the programs keep using the old password. This ends the
    streams of `kvctl watch`, `kvctl services watch` and `kvctl snapshot save`, which then cannot log in."""
    with world.client() as client:
        client.user_change_password(USER, "new")
        time.sleep(SHORT_S)
        client.user_change_password(USER, PASSWORD)


def certificates_are_renewed(world):
    """Reissues all certificates from a new CA, and restarts the members so that every client reconnects."""
    world.renew_certificates()
    _restart_members(world)


def key_of_tokens_is_changed(world):
    """Changes the JWT signing key twice. During each rolling restart, the members reject each other's tokens."""
    for number in (1, 2):
        key = world.folder / f"jwt-{number}.key"
        run_shell(f"openssl genrsa -out {key} 2048")
        _restart_members(world, f"--auth-token=jwt,sign-method=RS256,priv-key={key}")


def machine_sleeps(world):
    for program in world.programs:
        program.signal_all(signal.SIGSTOP)
    time.sleep(ASLEEP_S)
    for program in world.programs:
        program.signal_all(signal.SIGCONT)


def clocks_jump(world):
    """Moves the wall clock of every process forward by an hour, and then back."""
    assert world.clocks is not None, "needs a C compiler"
    world.set_clocks(3600)
    time.sleep(SHORT_S)
    world.set_clocks(0)


def disk_is_full(world):
    """Fills the disk of one member, frees the space again, and restarts the member if it has exited."""
    member = next(iter(world.members.values()))
    disk = world.folder / member.name
    run_shell(f"dd if=/dev/zero of={disk}/filler bs=1M 2>/dev/null || true")
    with world.client() as client:
        for number in range(20):
            with contextlib.suppress(ClientError):  # the member with the full disk may exit
                client.put(f"filler/{number % 2}", bytes(1 << 20))
    time.sleep(SHORT_S)
    (disk / "filler").unlink()
    if not member.is_running:
        member.start()


def no_file_descriptors(world):
    """Leaves the programs without free file descriptors while a rolling restart forces them to reconnect."""
    limits = {}
    for pid in [program.process.pid for program in world.programs if program.is_running]:
        limits[pid] = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (8, limits[pid][1]))
    _restart_members(world)
    for pid, limit in limits.items():
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limit)


def members_are_replaced(world):
    """Replaces the members one by one with hosts at other addresses, and points the DNS names at the new hosts."""
    for name, old in list(world.named.items()):
        new = max(world.hosts) + 1
        world.add_host(new)
        with world.client() as client:
            client.member_add([f"http://{address(new)}:2380"])
            others = {**{f"n{number}": number for number in world.members}, f"n{new}": new}
            cluster = ",".join(
                f"{member_name}=http://{address(number)}:2380" for member_name, number in others.items()
            )
            world.member(new, cluster, "--initial-cluster-state=existing")
            wait_for(lambda new=new: _is_voter(client, new), timeout_s=60)
            world.named[name] = new
            world.write_names()
            old_member = next(member for member in client.members() if member.name == f"n{old}")
            client.member_remove(old_member.id)
        world.members.pop(old).wait_exit()


def _is_voter(client, number):
    return any(member.name == f"n{number}" and not member.is_learner for member in client.members())


def _restart_members(world, *flags):
    """Restarts the members one by one, with additional flags."""
    for member in world.members.values():
        member.stop()
        member.start(*flags)
        wait_for(lambda member=member: _is_serving(member.endpoint))


def _is_serving(endpoint):
    with Client(endpoint, user="root", password="root", timeout_s=10.0) as client:
        return client.value("probe") is not None


CHANGES: dict[str, Callable[[World], None]] = {
    "a firewall drops connections": lambda world: _drop_connections(world, ("OUTPUT", "s"), ("INPUT", "d")),
    "responses are lost": lambda world: _drop_connections(world, ("INPUT", "d")),
    "first member's host is off": first_member_is_off,
    "that host returns": lambda world: run_shell("ip link set m2 up"),
    "client's address changes": own_address_changes,
    "certificates are renewed": certificates_are_renewed,
    "token key is changed": key_of_tokens_is_changed,
    "host sleeps for 4 s": machine_sleeps,
    "clocks jump by an hour": clocks_jump,
    "a member's disk is full": disk_is_full,
    "file descriptors run out": no_file_descriptors,
    "all members are replaced": members_are_replaced,
    "password is changed": password_is_changed,  # last, because some programs exit for good
}
