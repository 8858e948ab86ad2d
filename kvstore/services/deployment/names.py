"""Finds the instances that the argument of `kvctl drain` or `kvctl services switch` refers to. Pure."""

import contextlib
import json
from collections.abc import Mapping

from kvstore.catalog.instance import (
    ROOT,
    Instance,
    InvalidInstance,
    check_name,
    decode,
    default_id,
    drained_key,
    id_from_key,
)


class UnresolvedName(Exception):
    """A name does not identify one instance or host. The argument is the message for the user."""


class UnknownInstance(UnresolvedName):
    """No instance has the given name."""


def find_instances(argument: str, stored: Mapping[bytes, bytes], *, undo: bool) -> dict[bytes, list[str]]:
    """Returns the aliases, by key, of the instances that [SERVICE/]INSTANCE refers to.

    An ID takes precedence over an alias, which is a container's name or address. `stored` holds all keys below ROOT.
    With `undo`, drained instances are found even if they are not announced. Raises InvalidInstance for an invalid name,
    and UnresolvedName unless the matches are one instance, or the services of one container.
    """
    service, _, name = argument.rpartition("/")
    check_name("instance", name)
    announced_aliases: dict[bytes, list[str]] = {}
    drained_aliases: dict[bytes, list[str]] = {}
    hosts: dict[bytes, str] = {}
    for key, value in stored.items():
        if service and not key.startswith(f"{ROOT}{service}/".encode()):
            continue
        if (instance_key := drained_key(key)) is None:
            with contextlib.suppress(InvalidInstance):
                instance = decode(key, value)
                hosts[key] = instance.host
                announced_aliases[key] = aliases_of(instance)
        elif undo:
            drained_aliases[instance_key] = _aliases(value)
    all_aliases = drained_aliases | announced_aliases
    matches = (
        [key for key in all_aliases if id_from_key(key) == name]
        # Since the drain, Docker may have given the drained container's address to another container.
        or [key for key in drained_aliases if name in drained_aliases[key]]
        or [key for key in announced_aliases if name in announced_aliases[key]]
    )
    # The services of one container have the same ID, the same name (the first alias) and the same host.
    is_one_container = (
        all(all_aliases[key] for key in matches)
        and len({(id_from_key(key), all_aliases[key][0]) for key in matches}) == 1
        and len({hosts[key] for key in matches if key in hosts}) <= 1
    )
    if len(matches) == 1 or is_one_container:
        return {key: all_aliases[key] for key in sorted(matches)}
    if not matches:
        raise UnknownInstance(
            f"no instance is named {argument}; kvctl services lists the announced instances"
        )
    names = " or ".join(key.decode().removeprefix(ROOT) for key in sorted(matches))
    raise UnresolvedName(f"{argument} is the name of {len(matches)} instances: use {names}")


def find_host_instances(host: str, stored: Mapping[bytes, bytes]) -> dict[bytes, list[str]]:
    """Returns the aliases, by key, of the instances that a host announces, and of those that were drained with the host
    and are not announced now. `stored` holds all keys below ROOT. Raises UnresolvedName if there are none."""
    found: dict[bytes, list[str]] = {}
    hosts = set()
    for key, value in sorted(stored.items()):
        if (instance_key := drained_key(key)) is None:
            with contextlib.suppress(InvalidInstance):
                instance = decode(key, value)
                hosts.add(instance.host)
                if instance.host == host:
                    found[key] = aliases_of(instance)
        else:
            hosts.add(drained_host(value))
            if drained_host(value) == host:
                found.setdefault(instance_key, _aliases(value))
    if not found:
        known = ", ".join(sorted(hosts - {""})) or "none"
        raise UnresolvedName(f"no instance is on the host {host} (hosts with instances: {known})")
    return found


def drained_host(drain_value: bytes) -> str:
    """Returns the host for which `kvctl drain --host` has written a drain, or "" for any other drain."""
    try:
        return str(json.loads(drain_value)["host"])
    except ValueError, KeyError, TypeError:
        return ""


def aliases_of(instance: Instance) -> list[str]:
    """Returns the name and the address of a container, or [] for any other instance."""
    return [instance.name, default_id(instance.address)] if instance.name else []


def _aliases(drain_value: bytes) -> list[str]:
    """Returns the aliases in the value of a drain key, which other tools may have set to anything."""
    try:
        return [str(alias) for alias in json.loads(drain_value)["aliases"]]
    except ValueError, KeyError, TypeError:
        return []
