"""The checks and instructions of `kvctl host` for a cluster that `kvctl up` has created.

Invariant: adding or moving a host never takes a website out of service without a prior warning.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from urllib.parse import urlsplit

from kvstore import client as aio
from kvstore.certs.directory import Directory
from kvstore.certs.names import CertsError, Member
from kvstore.shared.instance import ROOT, is_loopback, split_address
from kvstore.up import docker, status
from kvstore.up.directory import DEFAULT_PATH, HostDirectory
from kvstore.up.unit_identities import UNIT_USERS
from kvstore.up.unmanaged.certificates import USERS, Certificates


def belongs_to_up(directory: Directory) -> bool:
    """Returns whether this is the certificate directory of a host that has run `kvctl up`."""
    host = HostDirectory(directory.path.resolve().parent)
    return Certificates(host).path == directory.path.resolve() and host.lock_file.exists()


def runs_without_engine(directory: Directory) -> bool:
    """Returns whether the `kvctl up` that owns the certificate directory is running and announces no containers."""
    try:
        return not status.query(str(directory.path.resolve().parent))["flags"]["engine"]
    except (OSError, KeyError):
        return False


async def check_move(old_url: str, new: Member, engine: str | None = None) -> None:
    """Raises CertsError or HostsError if moving the first member from loopback to its new address would cause an
    outage. `engine` is the Docker engine's URL, "" for none, or None to look for one."""
    from kvstore.up.managed.address import is_foreign

    address = new.hosts[0]
    if not _is_local(old_url) or is_loopback(address):
        return
    if is_foreign(address):
        raise CertsError(f"{address} is not an address of this host, so its member could not listen there")
    engine = docker.find_engine("") if engine is None else engine
    if engine and (names := await docker.local_containers(engine, address)):
        raise CertsError(
            f"other hosts cannot reach these containers, so they would stop getting traffic: {', '.join(names)}. "
            f"Replace them with containers that publish their port (`docker run -p {address}::PORT`), and run this "
            "command again"
        )


async def check_add(client: aio.Client, client_urls: Sequence[str], new: Member) -> list[str]:
    """Raises CertsError if a new host could not reach the cluster. Returns a warning for each announced instance that
    the new host would be unable to reach. `client_urls` are the URLs that the members advertise."""
    from kvstore.services.readiness.stored import load

    if is_loopback(new.hosts[0]):
        return []
    if any(map(_is_local, client_urls)):
        raise CertsError(
            "the first member listens only on loopback: run `kvctl host move local ADDRESS` with this host's "
            "address, restart `kvctl up`, and run this command again"
        )
    return [
        f"other hosts cannot reach {instance.service}/{instance.id} at {instance.address}: restart its announcer with "
        "an address that they can reach, before you send traffic to them"
        for _, instance in (await load(client, ROOT.encode()))[0]
        if is_loopback(split_address(instance.address)[0])
    ]


def next_steps(directory: Directory, member: Member, *, is_new: bool) -> str:
    """Returns how to start a member whose directory has been created."""
    from kvstore.services.readiness.own_address import is_own_address
    from kvstore.up.managed.address import is_secondary

    member_dir, address = directory.holder("member", member.name).path, member.hosts[0]
    if not is_new and (is_own_address(address) or is_secondary(address)):
        return f"Created {member_dir}. Restart `kvctl up` on this host."
    users = [
        *USERS,
        *(user for user in UNIT_USERS.values() if directory.holder("client", user).path.exists()),
    ]
    paths = [f"members/{member.name}", *(f"clients/{user}" for user in users), "proxy.secret"]
    sources = " ".join(shlex.quote(f"certs/{path}") for path in paths)
    target = f"root@[{address}]" if ":" in address else f"root@{address}"
    start = (
        "start `kvctl up` there"
        if is_new
        else "delete its old member directory, and restart `kvctl up` there"
    )
    return (
        f"Created {member_dir}. Copy the host's files, and then {start}:\n\n"
        f"  cd {DEFAULT_PATH}  # or the --dir of kvctl up\n"
        f"  rsync -aR {sources} {target}:{DEFAULT_PATH}/\n"
    )


def _is_local(url: str) -> bool:
    return is_loopback(urlsplit(url).hostname or "")
