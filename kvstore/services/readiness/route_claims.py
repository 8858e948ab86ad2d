"""Claims an instance's routes for its service, and keeps the claims alive (kvstore/catalog/routes.py).

A claim is a key that reserves a route for a service. It is created only while the instance is ready, so that a service
that is still starting takes no requests from a working service. From then on, the route must outlive any one instance.
Otherwise a restart would turn 503 responses into 404, reload proxies, and let a competing service take the route. Each
claim therefore has its own long lease, which every announcer that lists the route renews. A claim ends in one of three
ways:

- Its lease expires, CLAIM_TTL_S after the last renewal.
- An announcer of the same service deletes it, because no instance of the service lists the route any more.
- An operator releases it, or the store loses it. A ready instance that lists the route then claims it again.

A claim without a lease was written by an operator, and is left alone. The access rules that are stored beside a claim
have no lease either (kept_rules.py).
"""

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable, Iterator, Sequence
from weakref import WeakValueDictionary

from kvstore.catalog.instance import Instance, prefix
from kvstore.catalog.route_rules import combined_rules
from kvstore.catalog.routes import CLAIM_VALUE, MAX_ROUTES, Route, claim_key, claims_prefix, parse_route
from kvstore.client import Client
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import LeaseNotFound, PermissionDenied
from kvstore.client.recipes.own_keys import wait_event
from kvstore.client.results import KeyValue
from kvstore.client.threads.cancellation import race
from kvstore.services.readiness.kept_rules import keep_rules
from kvstore.services.readiness.stored import load, load_owners
from kvstore.services.retry_backoff import RetryBackoff

CLAIM_TTL_S = 600
"""How long a service keeps its routes without an instance. It covers a redeployment or a reboot."""
RENEW_S = 30.0
UNLISTED_S = 3.0
"""Seconds before claims that no instance lists are deleted. The pause lets other instances register again after a
failure of the store.
"""
YIELD_S = 5.0
"""The pause before a service creates a new claim to a route that another service owned. If the store has lost all
claims, the pause lets the previous owner claim the route first."""
CONFLICT_S = 2.0
"""Seconds for which a conflict is not logged, because a handover to a successor begins as a conflict."""
SETTLE_S = 0.1
"""Seconds between claiming routes and looking for conflicts. The search may read all claims, which must not compete
with the site's first requests. The pause also lets a watch of the claims catch up."""
KEY_WATCHES_MAX = 4
"""The most instances that a cleanup watches individually. For more, it opens one watch of the service, whose events
cost less than the lists that the changes of so many watched instances cause."""

log = logging.getLogger(__name__)

_owner_lookups: dict[Client, Callable[[str], str]] = {}
# The announcers of a service that share a client have the same permissions, so only one of them cleans up at a time.
_cleanup_locks: WeakValueDictionary[tuple[Client, str], asyncio.Lock] = WeakValueDictionary()


@contextlib.contextmanager
def known_owners(client: Client, owner_of: Callable[[str], str]) -> Iterator[None]:
    """Makes the announcers that use a client look up a route's owner with `owner_of`, instead of reading all claims."""
    _owner_lookups[client] = owner_of
    try:
        yield
    finally:
        del _owner_lookups[client]


def _renewal_pause_s() -> float:
    """Returns about RENEW_S. A host's renewals fall on a few moments, which saves it and the store most wake-ups."""
    step_s = RENEW_S / 4
    return RENEW_S - time.monotonic() % step_s


class RouteClaims:
    """Maintains the claims of the instance passed to set_instance(). run() continues until it is canceled."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = ""  # "" while the instance is not in the store
        self._routes: list[Route] = []
        self._is_ready = False
        self._ruling: Instance | None = None  # the instance, if it is ready and has rules or allow=all
        self._changed = asyncio.Event()
        self._foreign_routes: set[Route] = set()  # the instance's routes that another service owns
        self._owning_claims: list[bytes] = []  # the keys of those services' claims
        self._checked_routes: list[Route] = []  # the instance's routes when _foreign_routes was determined
        self._report_at: float | None = None  # the event loop's time from which conflicts are logged
        self._logged_warnings: set[str] = set()  # warnings that are not repeated

    def set_instance(self, instance: Instance | None) -> None:
        """Takes the instance as the store now holds it, or None after its withdrawal."""
        before = self._inputs()
        self._service = instance.service if instance else ""
        self._routes = [parse_route(text) for text in instance.routes] if instance else []
        self._is_ready = bool(instance and instance.is_ready)
        has_ruling = instance is not None and bool(instance.access or instance.allows_all)
        self._ruling = instance if has_ruling and self._is_ready else None
        if self._inputs() != before:
            self._changed.set()

    def _inputs(self) -> tuple[object, ...]:
        ruling = self._ruling and [combined_rules([self._ruling])]
        return self._service, self._routes, self._is_ready, ruling

    async def run(self) -> None:
        await self._changed.wait()
        while True:
            self._changed.clear()
            await race(self._changed.wait(), self._maintain())

    async def _maintain(self) -> None:
        backoff = RetryBackoff("retrying to claim the routes")
        while self._service:
            # Only old claims need deleting, which must not delay the announcement.
            if not self._routes:
                await asyncio.sleep(UNLISTED_S)
            try:
                await self._sync(backoff)
            except PermissionDenied:
                if not self._routes:
                    break
                key_prefix = claims_prefix(self._service).decode()
                self._warn(
                    f"cannot claim routes: this user needs read and write permission on {key_prefix}; {self._remedy()}"
                )
                await asyncio.sleep(RENEW_S)
            except Exception as error:
                if self._routes:
                    await backoff.failed(error)
        await self._changed.wait()

    async def _sync(self, backoff: RetryBackoff) -> None:
        """Renews or creates the instance's claims, and returns when that must be repeated."""
        own_prefix = claims_prefix(self._service)
        result = await self._client.get(own_prefix, prefix=True)
        stored_claims = {kv.key: kv for kv in result.kvs}
        missing_routes = [
            route
            for route in self._routes
            if not await self._renew(stored_claims.pop(claim_key(self._service, route), None))
        ]
        if missing_routes and self._is_ready:
            await self._claim([route for route in missing_routes if route not in self._foreign_routes])
            if contested := [route for route in missing_routes if route in self._foreign_routes]:
                await asyncio.sleep(YIELD_S)
                await self._claim(contested)
        backoff.succeeded()
        # Reporting conflicts and cleaning up need more permissions than claiming, and are optional.
        with contextlib.suppress(PermissionDenied):
            # A conflict that is found before the first claim would delay that claim by YIELD_S.
            is_due = missing_routes or self._foreign_routes or self._routes != self._checked_routes
            # A lookup costs nothing, and its last result may have come from a watch that was behind.
            if (is_due or self._client in _owner_lookups) and self._is_ready:
                await self._find_conflicts()
        await race(
            wait_event(self._client, "ANY", own_prefix, result.revision + 1, prefix=True),
            # A service that has been given a route must no longer yield it if the store then loses the claims.
            *(wait_event(self._client, "DELETE", key, result.revision + 1) for key in self._owning_claims),
            self._keep_rules(result.kvs),
            self._report_conflicts(),
            self._clean_up([kv.key for kv in stored_claims.values() if kv.lease]),
            asyncio.sleep(_renewal_pause_s() if self._routes else CLAIM_TTL_S),
        )

    async def _keep_rules(self, claims: Sequence[KeyValue]) -> None:
        if self._ruling is not None:
            try:
                return await keep_rules(self._client, self._ruling, claims)
            except PermissionDenied:
                self._warn(
                    "cannot store the access rules of the routes: this user needs write permission on the prefix of "
                    f"each claim under {claims_prefix(self._service).decode()}; {self._remedy()}"
                )
        await self._changed.wait()

    async def _renew(self, claim: KeyValue | None) -> bool:
        """Renews a claim, and returns False if it does not exist."""
        try:
            if claim is not None and claim.lease:
                await self._client.lease_keep_alive_once(claim.lease)
        except LeaseNotFound:
            return False
        except PermissionDenied:  # Another user's announcer holds the claim.
            pass
        return claim is not None

    async def _claim(self, routes: list[Route]) -> None:
        for route in routes:
            key = claim_key(self._service, route)
            lease = await self._client.lease_grant(CLAIM_TTL_S)
            try:
                # If another instance creates the claim first, the unused lease simply expires.
                put = Op.put(key, CLAIM_VALUE, lease=lease.id)
                await self._client.txn([Compare.create_revision(key) == 0], [put])
            except PermissionDenied:
                self._warn(
                    f"cannot claim the route {route}: this user may not write {key.decode()}; {self._remedy()}"
                )

    async def _clean_up(self, claims: list[bytes]) -> None:
        """Deletes the claims with these keys as soon as no instance of the service lists their routes."""
        if claims:
            with contextlib.suppress(PermissionDenied):
                async with _cleanup_locks.setdefault((self._client, self._service), asyncio.Lock()):
                    return await self._delete_unlisted(self._service, claims)
        await self._changed.wait()

    async def _delete_unlisted(self, service: str, claims: list[bytes]) -> None:
        while True:
            await asyncio.sleep(UNLISTED_S)
            table, revision = await load(self._client, prefix(service))
            # One instance per claim is watched. Each announcer chooses at random, so that the exit of one instance
            # wakes only a few announcers.
            instances = sorted(table, key=lambda _: random.random())
            listed_by = {
                claims_prefix(service) + f"{route}/".encode(): key
                for key, instance in instances
                for route in instance.routes
            }
            if unlisted := [key for key in claims if key not in listed_by][:MAX_ROUTES]:
                # An instance that is announced in the meantime may rely on the claim.
                unchanged = Compare.mod_revision(prefix(service), prefix=True) < revision + 1
                if (await self._client.txn([unchanged], [Op.delete(key) for key in unlisted])).succeeded:
                    log.info(
                        "deleted claims that no instance lists: %s",
                        b" ".join(unlisted).decode(errors="replace"),
                    )
                    return
            else:
                watched_keys = {listed_by[key] for key in claims}
                if len(watched_keys) > KEY_WATCHES_MAX:
                    await wait_event(
                        self._client, "ANY", prefix(service), revision + 1, prefix=True, among=watched_keys
                    )
                else:
                    await race(*(wait_event(self._client, "ANY", key, revision + 1) for key in watched_keys))

    async def _owners(self) -> dict[Route, str]:
        """Returns the owner of each of the instance's routes, or "" for an unclaimed route."""
        if (owner_of := _owner_lookups.get(self._client)) is not None:
            return {route: owner_of(str(route)) for route in self._routes}
        return await load_owners(self._client, self._routes)

    async def _find_conflicts(self) -> None:
        self._owning_claims = []
        routes, self._checked_routes = self._routes, []  # A search that is canceled is repeated.
        await asyncio.sleep(SETTLE_S)
        # A route without any claim has just lost them, and its previous owner must be the first to claim it again.
        owners = await self._owners()
        self._foreign_routes = {
            route
            for route, owner in owners.items()
            if (owner != self._service if owner else route in self._foreign_routes)
        }
        self._owning_claims = [claim_key(owners[one], one) for one in self._foreign_routes if owners[one]]
        self._checked_routes = routes
        if not self._foreign_routes:
            self._report_at = None
        elif self._report_at is None:
            self._report_at = asyncio.get_running_loop().time() + CONFLICT_S

    async def _report_conflicts(self) -> None:
        """Logs the conflicts that last for CONFLICT_S, and then waits for the next change."""
        if self._report_at is not None:
            await asyncio.sleep(self._report_at - asyncio.get_running_loop().time())
            with contextlib.suppress(PermissionDenied):
                service = self._service
                for route, owner in (await self._owners()).items():
                    if owner not in ("", service):
                        self._warn(
                            f"the route {route} belongs to the service {owner}, so {service} does not receive "
                            f"its requests; to hand it over, run `kvctl services release '{route}' --to {service}`"
                        )
        await self._changed.wait()

    def _remedy(self) -> str:
        return f"grant it with `kvctl user add USER --no-password --preset announcer={self._service}`"

    def _warn(self, text: str) -> None:
        if text not in self._logged_warnings:
            self._logged_warnings.add(text)
            log.warning("%s", text)
