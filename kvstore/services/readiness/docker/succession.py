"""Records the origin of route claims, and deletes the claims of replaced containers (see lineage.py)."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable

from kvstore.catalog.instance import prefix
from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.client import Client, ClientError, Compare, Op, View
from kvstore.client.errors import PermissionDenied
from kvstore.client.recipes.own_keys import wait_event
from kvstore.client.results import KeyValue
from kvstore.client.threads.cancellation import race
from kvstore.services.readiness.docker.claim_index import ClaimIndex, Term, terms_of
from kvstore.services.readiness.docker.lineage import Listing, claim_value, inherits, superseded
from kvstore.services.readiness.route_claims import RENEW_S, known_owners
from kvstore.services.readiness.stored import load
from kvstore.services.retry_backoff import RetryBackoff

log = logging.getLogger(__name__)


class Succession:
    """Follows the claims while run() runs, and passes the added and removed claims that are related to the running
    containers to `on_claims`. Claims without a lease are never changed."""

    def __init__(self, client: Client, on_claims: Callable[[list[Listing]], None]) -> None:
        self._client = client
        self._on_claims = on_claims
        self.claims = ClaimIndex()
        self._terms: set[Term] = set()  # those of _listed
        self._listed: list[Listing] = []
        # The create revision of the claim in which each listing's origin was recorded. Recording an origin only once
        # keeps the replicas of several hosts from overwriting each other forever.
        self._recorded: dict[Listing, int] = {}
        self._changed = asyncio.Event()
        self.loaded = asyncio.Event()  # set once the claims have been read, or reading them has been denied

    def set_listed(self, listed: list[Listing]) -> None:
        """Takes the routes that the running containers list."""
        if listed != self._listed:
            # A shared claim may name the container that has left, whose successor would then inherit the claim.
            left = {(listing.service, listing.route) for listing in set(self._listed) - set(listed)}
            self._listed, self._terms = listed, terms_of(listed)
            self._recorded = {
                listing: self._recorded.get(listing, 0)
                for listing in listed
                if (listing.service, listing.route) not in left
            }
            self._changed.set()

    async def run(self) -> None:
        backoff = RetryBackoff("retrying to follow the routes")
        while True:
            try:
                async with self._client.view(ROUTES_ROOT) as view:
                    await race(self._follow(view), self._maintain(backoff))
            except PermissionDenied:
                self.loaded.set()
                await asyncio.sleep(RENEW_S)
            except ClientError as error:
                await backoff.failed(error)

    async def _follow(self, view: View) -> None:
        self._read(view, {*view, *self.claims.by_key})
        self.loaded.set()
        with known_owners(self._client, self.claims.owner):
            async for changes in view.changes():
                self._read(view, {change.key for change in changes})

    def _read(self, view: View, keys: Iterable[str]) -> None:
        changed = [claim for key in keys for claim in self.claims.store(key, view.entry(key))]
        if related := [claim for claim in changed if not self._terms.isdisjoint(terms_of([claim]))]:
            self._on_claims(related)
            self._changed.set()

    async def _maintain(self, backoff: RetryBackoff) -> None:
        while True:
            self._changed.clear()
            await self._record_origins()
            backoff.succeeded()
            claims = self.claims.find(self._terms)
            obsolete = superseded(list(claims), self._listed)
            await race(self._changed.wait(), *(self._delete(claim, claims[claim]) for claim in obsolete))

    async def _record_origins(self) -> None:
        claims = self.claims.find(self._terms)
        stored = {(claim.service, claim.route): kv for claim, kv in claims.items() if kv.lease}
        for listing in self._listed:
            kv = stored.get((listing.service, listing.route))
            if kv is None or self._recorded.get(listing) == kv.create_revision:
                continue
            if kv.value != (value := claim_value(listing.origin)):
                with contextlib.suppress(PermissionDenied):
                    unchanged = Compare.mod_revision(kv.key) == kv.mod_revision
                    if not (
                        await self._client.txn([unchanged], [Op.put(kv.key, value, lease=kv.lease)])
                    ).succeeded:
                        continue
            self._recorded[listing] = kv.create_revision

    async def _delete(self, claim: Listing, kv: KeyValue) -> bool:
        """Deletes a claim as soon as no instance lists it, and then waits for the next change."""
        root = prefix(claim.service)
        with contextlib.suppress(PermissionDenied):
            while kv.lease:
                instances, revision = await load(self._client, root)
                if not any(claim.route in instance.routes for _, instance in instances):
                    unchanged = [
                        Compare.mod_revision(root, prefix=True) < revision + 1,
                        Compare.mod_revision(kv.key) == kv.mod_revision,
                    ]
                    deletions = [Op.delete(key) for key in {kv.key, *self._competitors(claim)}]
                    if (await self._client.txn(unchanged, deletions)).succeeded:
                        log.info(
                            "released %s from the service %s, which no longer lists it",
                            claim.route,
                            claim.service,
                        )
                        break
                await wait_event(self._client, "ANY", root, revision + 1, prefix=True)
        return await self._changed.wait()

    def _competitors(self, claim: Listing) -> list[bytes]:
        """Returns the keys of the waiting claims that would get the route instead of the successor. Their announcers
        create them again, behind the successor's claim."""
        queue = {other.service: kv for other, kv in self.claims.find([("route", claim.route)]).items()}
        heirs = [
            queue[listing.service].create_revision
            for listing in self._listed
            if listing.route == claim.route and listing.service in queue and inherits(listing, claim)
        ]
        if not heirs or claim.service not in queue:
            return []
        start = queue[claim.service].create_revision
        return [kv.key for kv in queue.values() if kv.lease and start < kv.create_revision < min(heirs)]
