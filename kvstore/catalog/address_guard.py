"""Verifies that a container's address still leads to that container, without asking the engine or the store.

Docker deletes a container's randomly named veth interface before it reuses the container's address.
See docs/development/decisions/0012-container-addresses.md.
"""

import functools
import hashlib
import os
import socket
from pathlib import Path

from kvstore.catalog.instance import Guard, Instance, split_address

RUN_VARIABLE = "_KVSTORE_RUN"
"""The environment variable in which `kvctl up` gives its announcer and its proxy a random ID of the current run."""


@functools.cache
def own_guard() -> Guard:
    """Returns a guard that names this process's boot, network namespace and run. Only Linux has the first two."""
    run = os.environ.get(RUN_VARIABLE, "")
    try:
        # The boot ID itself stays private, because the salt of sticky sessions is derived from it.
        boot = hashlib.sha256(Path("/proc/sys/kernel/random/boot_id").read_bytes()).hexdigest()[:16]
        return Guard(boot, os.stat("/proc/self/ns/net").st_ino, run)
    except OSError:
        return Guard(run=run)


def is_stale(instance: Instance) -> bool:
    """Returns whether the instance is a container on this host whose address may now belong to another container.

    A proxy calls this function after it has connected and before it sends anything, which leaves no race.
    """
    guard, own = instance.guard, own_guard()
    if guard is None:
        return False
    if guard.boot != own.boot:  # The record is from another host, or from before a reboot.
        return bool(guard.boot and own.boot) and (guard.host_only or _is_own_address(instance.address))
    if guard.namespace != own.namespace:
        return False
    if guard.interface:
        return not has_interface(guard.interface)
    return bool(guard.run and own.run) and guard.run != own.run


def has_interface(name: str) -> bool:
    """Returns whether this process's network namespace has the interface."""
    try:
        return socket.if_nametoindex(name) > 0
    except OSError, ValueError:
        # The call also fails if no file descriptor is free. This slower test needs none.
        return bool(name) and os.path.exists(f"/proc/sys/net/ipv4/conf/{name}")


def _is_own_address(address: str) -> bool:
    """Returns whether the host of HOST:PORT is an IP address of this network namespace. No packet is sent."""
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)  # Resolving a name would block.
        with socket.socket(family, socket.SOCK_DGRAM) as udp:
            udp.connect((host, port))
            return bool(udp.getsockname()[0] == udp.getpeername()[0])
    except OSError:
        return False
