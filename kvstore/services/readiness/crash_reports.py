"""Writes and removes the notes of crashed commands (kvstore/catalog/crash_notes.py).

Invariant: a claim keeps a note only while no instance that lists its route has been ready since the crash. A note is
written only if no such instance is stored as ready, and each instance removes the notes after it has become ready. A
later deliberate stop therefore does not look like a crash.
"""

import asyncio
import contextlib
import logging

from kvstore.catalog.crash_notes import Crash, read_crash, with_crash
from kvstore.catalog.instance import Instance, prefix
from kvstore.catalog.routes import claim_key, claims_prefix, parse_route
from kvstore.client import Client, ClientError
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import LeaseNotFound, PermissionDenied
from kvstore.client.results import KeyValue
from kvstore.services.readiness.stored import load
from kvstore.services.readiness.terms import WITHDRAW_TIMEOUT_S
from kvstore.shared.backoff import Backoff

FIRST_RETRY_S, MAX_RETRY_S = 1.0, 30.0  # the backoff after a failure to remove notes

log = logging.getLogger(__name__)


async def report_crash(client: Client, instance: Instance, reason: str) -> None:
    """Leaves a note in the claims of a withdrawn instance. Gives up after WITHDRAW_TIMEOUT_S, because the command's
    restart waits for this function."""
    crash = Crash(instance.id, instance.host, reason)
    try:
        async with asyncio.timeout(WITHDRAW_TIMEOUT_S):
            while instance.routes and not await _try_report(client, instance, crash):
                pass
    except PermissionDenied, LeaseNotFound:
        pass  # The user may only announce, or the claim has just expired.
    except (ClientError, TimeoutError) as error:
        log.warning(
            "could not record the crash for `kvctl status`: %s", str(error) or "the request timed out"
        )


async def _try_report(client: Client, instance: Instance, crash: Crash) -> bool:
    """Returns False if a concurrent change has prevented the write."""
    root = prefix(instance.service)
    instances, revision = await load(client, root)
    instances.drained.clear()  # The end of a drain involves no announcer that could remove the note.
    served = {route for _, other in instances if other.is_ready for route in other.routes}
    claims = await _claims(client, instance.service, set(instance.routes) - served)
    return await _write(client, claims, crash, Compare.mod_revision(root, prefix=True) < revision + 1)


class CrashCleaner:
    """Removes the notes from the claims of the instance passed to set_instance(), whenever it becomes ready. run()
    continues until it is canceled."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = ""
        self._routes: set[str] = set()  # empty unless the instance is ready
        self._is_due = asyncio.Event()

    def set_instance(self, instance: Instance | None) -> None:
        """Takes the instance as the store now holds it, or None after its withdrawal."""
        before = self._routes
        self._service = instance.service if instance else ""
        self._routes = set(instance.routes) if instance and instance.is_ready else set()
        if self._routes - before:
            self._is_due.set()

    async def run(self) -> None:
        backoff = Backoff(FIRST_RETRY_S, MAX_RETRY_S)
        while await self._is_due.wait():
            self._is_due.clear()
            try:
                with contextlib.suppress(PermissionDenied):
                    await self._remove_notes()
                backoff.reset()
            except ClientError:  # The registration logs the failures of the store.
                self._is_due.set()
                await asyncio.sleep(backoff.next_s())

    async def _remove_notes(self) -> None:
        while True:
            claims = await _claims(self._client, self._service, self._routes)
            if await _write(self._client, [claim for claim in claims if read_crash(claim.value)], None):
                return


async def _claims(client: Client, service: str, routes: set[str]) -> list[KeyValue]:
    """Returns a service's claims to these routes, except an operator's, in which a note would never expire."""
    if not routes:
        return []
    keys = {claim_key(service, parse_route(route)) for route in routes}
    result = await client.get(claims_prefix(service), prefix=True)
    return [kv for kv in result.kvs if kv.key in keys and kv.lease]


async def _write(client: Client, claims: list[KeyValue], crash: Crash | None, *conditions: Compare) -> bool:
    """Replaces the note of these claims. Returns False if one of them has changed, or a condition does not hold."""
    if not claims:
        return True
    unchanged = [Compare.mod_revision(claim.key) == claim.mod_revision for claim in claims]
    puts = [Op.put(claim.key, with_crash(claim.value, crash), lease=claim.lease) for claim in claims]
    return (await client.txn([*conditions, *unchanged], puts)).succeeded
