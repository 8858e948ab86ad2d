"""Takes over the instances that an earlier run of `kvctl announce docker` has left in the store."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable

from kvstore.client import Client, Compare, Op
from kvstore.client.errors import PermissionDenied
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.labels import PREFIX
from kvstore.services.readiness.terms import LINGERING
from kvstore.shared.instance import ROOT, InvalidInstance, at_host, decode, default_id, drain_key, prefix

log = logging.getLogger(__name__)


async def take_over(client: Client, containers: Containers, own_host: str) -> None:
    """Keeps the IDs that are in use, and deletes lingering instances of containers that have stopped.

    Older releases named an instance after its address. A running container keeps such an ID if the container is
    announced or drained under that ID, so that an upgrade does not cancel a drain. `own_host` is the address of this
    host. Raises ClientError.
    """
    desired = containers.desired()[0].values()
    # Those releases announced only the service whose labels have the plain prefix "kvstore.".
    unnamed = [labels.instance for labels in desired if labels.prefix == PREFIX]
    addresses = {instance.name: instance.address for instance in unnamed}
    running = {instance.name: at_host(instance, own_host) for instance in unnamed}
    stored = await _read(client, {labels.instance.service for labels in desired})
    instances = {}
    for key, value in stored.items():
        with contextlib.suppress(InvalidInstance):
            instances[key] = decode(key, value)

    for name, instance in running.items():
        former_key = prefix(instance.service) + default_id(instance.address).encode()
        former = instances.get(former_key)
        is_announced = former is not None and former.host == instance.host and former.name in ("", name)
        if instance.key not in stored and (is_announced or drain_key(former_key) in stored):
            containers.named_by_address.add((name, addresses[name]))

    wanted = {at_host(labels.instance, own_host).key for labels in containers.desired()[0].values()}
    for key, instance in instances.items():
        if instance.answer == LINGERING and instance.host == containers.site.name and key not in wanted:
            with contextlib.suppress(PermissionDenied):
                await client.txn([Compare.value(key) == stored[key]], [Op.delete(key)])
                log.info("withdrew %s/%s, whose container no longer serves", instance.service, instance.id)


async def _read(client: Client, services: Iterable[str]) -> dict[bytes, bytes]:
    """Returns the keys of all services. For a user who may not read them all, returns the keys of those `services` that
    the user may read."""
    with contextlib.suppress(PermissionDenied):
        return {kv.key: kv.value for kv in (await client.get(ROOT, prefix=True)).kvs}
    stored: dict[bytes, bytes] = {}
    for service in services:
        with contextlib.suppress(PermissionDenied):
            stored |= {kv.key: kv.value for kv in (await client.get(prefix(service), prefix=True)).kvs}
    return stored
