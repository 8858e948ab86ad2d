"""Follows the certificates, orders and challenges in the store."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence, Set

from kvstore.client import Client
from kvstore.client.errors import PermissionDenied
from kvstore.client.results import Event, KeyValue
from kvstore.services.certificates.records import ROOT, Records, name_in_key
from kvstore.services.prefix_follower import PrefixFollower

CHALLENGE_WAIT_S = 3.0
"""How long a request for an unknown challenge waits, because the CA may be faster than this proxy's watch."""

log = logging.getLogger(__name__)


class Mirror:
    """This proxy's copy of the records in the store."""

    def __init__(self) -> None:
        self.records = Records()
        self.listed = asyncio.Event()  # set once the store has been read
        self.listeners: list[Callable[[], None]] = []  # called after every change
        self.name_listeners: list[Callable[[Set[str] | None], None]] = []  # called with notify()'s argument
        self.answered = asyncio.Event()  # set once the store has been read, or has denied access
        self._changed = asyncio.Event()

    def notify(self, names: Set[str] | None = None) -> None:
        """Reports that the records of these host names have changed. None means that any record may have changed."""
        self.answered.set()
        self.listed.set()
        self._changed.set()
        self._changed = asyncio.Event()
        for name_listener in self.name_listeners:
            name_listener(names)
        for listener in self.listeners:
            listener()

    def accepts(self, secret_id: str) -> bool:
        """Returns whether a proxy with this secret may store private keys. It may not if all stored keys are encrypted
        with other secrets, because the other proxies would be unable to decrypt the new keys.
        """
        return secret_id in self.records.secret_ids or not self.records.secret_ids

    async def challenge_response(self, host: str, token: str) -> str:
        """Returns the response to a host's HTTP challenge, or "" if no order has that token."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CHALLENGE_WAIT_S):
                while True:
                    for order, _ in self.records.orders.get(host, {}).values():
                        if order.challenge.partition(".")[0] == token:
                            return order.challenge
                    await self._changed.wait()
        return ""


class CertificateFeed(PrefixFollower):
    """Keeps a Mirror up to date."""

    def __init__(self, client: Client, mirror: Mirror) -> None:
        super().__init__(client, ROOT.encode(), "serving the last known certificates, and trying again")
        self._mirror = mirror
        self._has_reported_denial = False

    async def list_keys(self, *, serializable: bool = False) -> None:
        try:
            await super().list_keys(serializable=serializable)
        except PermissionDenied:
            if not self._has_reported_denial:
                log.error("HTTPS needs access to %s: give this user the preset `proxy`", ROOT)
            self._has_reported_denial = True
            self._mirror.answered.set()
            raise

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        self._mirror.records = Records()
        self._store([Event("PUT", kv) for kv in kvs])
        self._mirror.notify()

    def apply(self, events: Sequence[Event], revision: int) -> None:
        self._store(events)
        self._mirror.notify({name_in_key(event.kv.key) for event in events} - {""})

    def _store(self, events: Sequence[Event]) -> None:
        records = self._mirror.records
        for event in events:
            kv = event.kv
            if event.type == "DELETE":
                records.delete(kv.key)
                continue
            try:
                records.put(kv.key, kv.value, kv.mod_revision)
            except ValueError as error:
                log.warning("ignoring the key %r: %s", kv.key.decode(errors="replace"), error)
