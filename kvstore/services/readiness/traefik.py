"""Writes the keys with which Traefik finds an instance (traefik_schema.py), in addition to the instance's own key.

The instance's server keys are under its lease, so that they are deleted in the same revision as the instance. The keys
that all instances of the service share have no lease and are kept. Under one instance's lease, the shared keys would be
deleted while other instances still serve, and Traefik would respond with 404. If a service has only the shared keys and
no servers, Traefik responds with 503, as other proxies do.

If instances have different rules, the last announcement wins. Other keys of the same router, such as TLS settings and
middlewares, are left alone. Traefik supports neither drains nor traffic splits (kvstore/shared/shares.py), so each
announcer watches the service, deletes its server keys during a drain, and writes its instance's effective weight.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace

from kvstore.client import Client
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import LeaseNotFound
from kvstore.services.readiness.retry_backoff import RetryBackoff
from kvstore.services.readiness.stored import follow
from kvstore.services.readiness.traefik_schema import (
    ROOT,
    Route,
    ranges_between,
    server_keys,
    server_prefix,
    shared_keys,
    traefik_name,
)
from kvstore.shared.instance import Instance, prefix
from kvstore.shared.instance_table import InstanceTable
from kvstore.shared.shares import weighted

log = logging.getLogger(__name__)


class TraefikKeys:
    """Keeps an instance's Traefik keys up to date under the lease passed to set_lease(). The server keys are deleted
    when the lease is revoked or expires."""

    def __init__(self, client: Client, instance: Instance, route: Route) -> None:
        self._client = client
        self._instance = instance
        self._route = route
        self._lease_id = 0
        self._instance_table = InstanceTable()  # all instances of the service
        # The stored instance with its effective weight, or None if it is not known yet.
        self._weighted_instance: Instance | None = None
        self._changed = asyncio.Event()

    def set_lease(self, lease_id: int, instance: Instance | None) -> None:
        """Called after each announcement. After a withdrawal, which deletes the keys, it is called with `lease_id` 0.
        The keys are written again even if `lease_id` is unchanged, because they may have been deleted."""
        self._lease_id = lease_id
        self._instance = instance or self._instance
        self._update()
        self._changed.set()

    async def keep(self) -> None:
        backoff = RetryBackoff("Traefik's keys will be written once the store is available")
        while True:
            self._changed.clear()
            try:
                if self._lease_id and self._weighted_instance is not None:
                    is_unrouted = not (self._weighted_instance.is_ready and self._instance.is_ready)
                    await (
                        self._remove()
                        if is_unrouted
                        else self._write(self._lease_id, self._weighted_instance.weight)
                    )
                    backoff.succeeded()
            except LeaseNotFound:
                pass  # set_lease() will be called with a new lease
            except Exception as error:
                await backoff.failed(error)
                continue
            await self._changed.wait()

    async def _write(self, lease_id: int, weight: int) -> None:
        """Writes all keys in one revision, or nothing if they are up to date."""
        service = self._instance.service
        server, shared = (
            server_keys(replace(self._instance, weight=weight)),
            shared_keys(service, self._route),
        )
        entrypoints = f"{ROOT}/routers/{traefik_name(service)}/entrypoints/"
        stale_ranges = ranges_between(entrypoints, [key for key in shared if key.startswith(entrypoints)])
        up_to_date_conditions = [Compare.value(key) == value for key, value in (server | shared).items()]
        up_to_date_conditions += [Compare.lease(key) == lease_id for key in server]
        up_to_date_conditions += [
            Compare.create_revision(first, range_end=end) == 0 for first, end in stale_ranges
        ]
        changes = _puts(server, lease_id) + _puts(shared, 0)
        changes += [Op.delete(first, range_end=end) for first, end in stale_ranges]
        result = await self._client.txn(up_to_date_conditions, [], changes)
        if not result.succeeded:
            log.info("Traefik: added to service %s with the rule %s", service, self._route.rule)

    def _update(self) -> None:
        """Schedules a write of the keys if the instance's routing has changed."""
        share = self._instance_table.shares.get(self._instance.service)
        instances = weighted(
            sorted((instance for _, instance in self._instance_table), key=lambda instance: instance.id),
            share,
        )
        weighted_instance = next(
            (instance for instance in instances if instance.key == self._instance.key), None
        )
        if weighted_instance != self._weighted_instance:
            self._weighted_instance = weighted_instance
            self._changed.set()

    async def _remove(self) -> None:
        if (await self._client.delete(server_prefix(self._instance), prefix=True)).deleted:
            log.info("Traefik: removed from service %s while it gets no traffic", self._instance.service)

    async def follow_service(self) -> None:
        def on_change(stored: InstanceTable) -> None:
            backoff.succeeded()
            self._instance_table = stored
            self._update()

        backoff = RetryBackoff("drains and traffic splits will reach Traefik once the store is available")
        while True:
            try:
                await follow(self._client, prefix(self._instance.service), on_change)
            except Exception as error:
                await backoff.failed(error)


def _puts(keys: Mapping[str, str], lease_id: int) -> list[Op]:
    return [Op.put(key, value, lease=lease_id) for key, value in keys.items()]


@contextlib.asynccontextmanager
async def traefik_keys(
    client: Client, instance: Instance, route: Route | None
) -> AsyncIterator[Callable[[int, Instance | None], None]]:
    """Keeps the keys up to date while the block runs. Yields the callback for Registration's on_lease. Does nothing if
    route is None."""
    if route is None:
        yield lambda lease_id, instance: None
        return
    keys = TraefikKeys(client, instance, route)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work(), name="traefik") for work in (keys.keep, keys.follow_service)]
        try:
            yield keys.set_lease
        finally:
            for task in tasks:
                task.cancel()
