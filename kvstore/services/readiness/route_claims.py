"""Claims an instance's routes for its service, and keeps the claims alive (kvstore/shared/routes.py).

A route must outlive any one instance. Otherwise a restart would turn 503 responses into 404, reload proxies, and let a
competing service take the route. Each claim therefore has its own long lease, which every announcer that lists the
route renews. A claim ends in one of three ways:

- Its lease expires, CLAIM_TTL_S after the last renewal.
- An announcer of the same service deletes it, because no instance of the service lists the route any more.
- An operator releases it.

A claim without a lease was written by an operator, and is left alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random

from kvstore.client import Client
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import LeaseNotFound, PermissionDenied
from kvstore.client.results import KeyValue
from kvstore.services.readiness.retry_backoff import RetryBackoff
from kvstore.services.readiness.stored import load, load_routes
from kvstore.shared.instance import Instance, prefix
from kvstore.shared.routes import CLAIM_VALUE, Route, claim_key, claims_prefix, parse_route

CLAIM_TTL_S = 600
"""How long a service keeps its routes without an instance. It covers a redeployment or a reboot."""
SYNC_S = 30.0
"""The time between renewals, which also bounds how long a route stays after the service has stopped listing it."""

log = logging.getLogger(__name__)


class RouteClaims:
    """Maintains the claims of the instance passed to set_instance(). run() continues until it is canceled."""

    def __init__(self, client: Client, sync_s: float = SYNC_S) -> None:
        self._client = client
        self._sync_s = sync_s
        self._service = ""
        self._routes: tuple[str, ...] = ()
        self._changed = asyncio.Event()
        self._reported: set[str] = set()  # warnings that are not repeated

    def set_instance(self, instance: Instance | None) -> None:
        """Takes the instance as the store now holds it, or None after its withdrawal."""
        wanted = (instance.service, instance.routes) if instance is not None and instance.routes else ("", ())
        if wanted != (self._service, self._routes):
            self._service, self._routes = wanted
            self._changed.set()

    async def run(self) -> None:
        backoff = RetryBackoff("retrying to claim the routes")
        while True:
            self._changed.clear()
            if self._routes:
                try:
                    await self._sync(self._service, [parse_route(text) for text in self._routes])
                except Exception as error:
                    await backoff.failed(error)
                    continue
                backoff.succeeded()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._sync_s * random.uniform(0.75, 1) if self._routes else None):
                    await self._changed.wait()

    async def _sync(self, service: str, routes: list[Route]) -> None:
        try:
            stored = {kv.key: kv for kv in (await self._client.get(claims_prefix(service), prefix=True)).kvs}
        except PermissionDenied:
            self._warn(
                f"cannot claim routes: this user needs permission on {claims_prefix(service).decode()}"
            )
            return
        is_new = False
        for route in routes:
            key = claim_key(service, route)
            try:
                is_new |= await self._hold(key, stored.pop(key, None))
            except PermissionDenied:
                self._warn(f"cannot claim the route {route}: this user may not write {key.decode()}")
        # Cleaning up and reporting conflicts need more permissions than claiming, and are optional.
        with contextlib.suppress(PermissionDenied):
            await self._delete_unlisted(service, [kv for kv in stored.values() if kv.lease])
        with contextlib.suppress(PermissionDenied):
            if is_new:
                await self._report_conflicts(service, routes)

    async def _hold(self, key: bytes, stored: KeyValue | None) -> bool:
        """Renews a claim, or creates it if it is missing. Returns whether it was missing."""
        if stored is not None:
            with contextlib.suppress(LeaseNotFound):
                if stored.lease:
                    await self._client.lease_keep_alive_once(stored.lease)
                return False
        lease = await self._client.lease_grant(CLAIM_TTL_S)
        # If another instance creates the claim first, the unused lease simply expires.
        await self._client.txn(
            [Compare.create_revision(key) == 0], [Op.put(key, CLAIM_VALUE, lease=lease.id)]
        )
        return True

    async def _delete_unlisted(self, service: str, candidates: list[KeyValue]) -> None:
        """Deletes those of the service's claims that none of its instances lists."""
        if not candidates:
            return
        instances, revision = await load(self._client, prefix(service))
        listed = {
            claims_prefix(service) + f"{route}/".encode() for _, one in instances for route in one.routes
        }
        # An instance that is announced in the meantime may rely on the claim.
        unchanged = Compare.mod_revision(prefix(service), prefix=True) < revision + 1
        for claim in candidates:
            if (
                claim.key not in listed
                and (await self._client.txn([unchanged], [Op.delete(claim.key)])).succeeded
            ):
                log.info("deleted the claim %s, which no instance lists", claim.key.decode(errors="replace"))

    async def _report_conflicts(self, service: str, routes: list[Route]) -> None:
        owners = (await load_routes(self._client)).owners
        for route in routes:
            if (owner := owners.get(route, service)) != service:
                self._warn(
                    f"the route {route} belongs to the service {owner}, so {service} does not receive its requests; "
                    f"to hand it over, run `kvctl services release '{route}'`"
                )

    def _warn(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            log.warning("%s", text)
