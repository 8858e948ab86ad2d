"""Tells the proxy of `kvctl up` about the announcements and withdrawals that the store has not confirmed.

While the store works, nothing is sent. system/local_instances.py describes the channel.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import replace

from kvstore.catalog.instance import Instance, InvalidInstance, State, decode, encode
from kvstore.client import Client, ClientError
from kvstore.client.errors import PermissionDenied
from kvstore.client.threads.cancellation import race
from kvstore.services.readiness.registration import Registration
from kvstore.shared.system import local_instances

CHECK_S = 0.25
"""The seconds between two checks. The store gets at least this long to confirm or to forbid an instance."""
REPEAT_S = 2.0
"""The seconds after which an instance is sent again, which is how long a restarted proxy may lack it."""
TTL_S = 10.0
"""The seconds for which the proxy uses an instance. They cover a restart of the announcer, and the time that the proxy
needs to reconnect to a store that has recovered."""

log = logging.getLogger(__name__)


class LocalProxy:
    """Sends the unconfirmed instances of `registrations` through the channel while run() runs."""

    def __init__(
        self, channel: socket.socket, client: Client, registrations: Callable[[], Iterable[Registration]]
    ) -> None:
        self._channel = channel
        self._client = client
        self._registrations = registrations
        self._unconfirmed: set[bytes] = set()  # the keys at the previous check
        self._ready: dict[bytes, Instance] = {}  # at the previous check
        # The instances that are no longer ready although the store may say so, and since when.
        self._withdrawn: dict[bytes, tuple[Instance, float]] = {}
        self._has_withdrawn = asyncio.Event()
        self._confirmed: list[Instance | None] = []  # at the previous check, by registration
        # What the proxy may still use, and when it was sent.
        self._sent: dict[bytes, tuple[Instance, float]] = {}

    async def run(self) -> None:
        await race(self._keep_checking(), self._confirm_withdrawals())

    async def _confirm_withdrawals(self) -> None:
        """Forgets each withdrawal that the store shows. A stopped container has no registration that could tell."""
        while True:
            if not self._withdrawn:
                self._has_withdrawn.clear()
                await self._has_withdrawn.wait()
            await asyncio.sleep(CHECK_S)
            for key, withdrawal in list(self._withdrawn.items()):
                with contextlib.suppress(ClientError):
                    if not await self._is_stored(withdrawal[0]) and self._withdrawn.get(key) is withdrawal:
                        del self._withdrawn[key]

    async def _is_stored(self, instance: Instance) -> bool:
        """Returns whether the store shows an instance of this host as ready. Raises ClientError."""
        try:
            stored = [decode(kv.key, kv.value) for kv in (await self._client.get(instance.key)).kvs]
        except InvalidInstance, PermissionDenied:
            return False
        return any(one.is_ready and (one.host, one.name) == (instance.host, instance.name) for one in stored)

    async def _keep_checking(self) -> None:
        while True:
            try:
                await self._check()
            except OSError as error:
                log.warning("cannot send an instance to this host's proxy: %s", error)
            await asyncio.sleep(CHECK_S)

    async def _check(self) -> None:
        now, registrations = time.monotonic(), list(self._registrations())
        previous, self._confirmed = self._confirmed, [each.confirmed for each in registrations]
        is_pending = self._unconfirmed or self._withdrawn or self._sent or not all(self._confirmed)
        if not is_pending and self._confirmed == previous:
            return  # This is the usual case, which must cost little.
        ready = {
            instance.key: (instance, registration)
            for registration in registrations
            if (instance := registration.offered) is not None
        }
        unconfirmed = {key for key, (_, registration) in ready.items() if not registration.confirmed}
        overdue, self._unconfirmed = unconfirmed & self._unconfirmed, unconfirmed
        for key in self._ready.keys() - ready.keys():
            draining = replace(self._ready[key], state=State.DRAINING, answer=local_instances.WITHDRAWN)
            self._withdrawn[key] = draining, now
            self._has_withdrawn.set()
        self._ready = {key: instance for key, (instance, _) in ready.items()}
        self._withdrawn = {key: entry for key, entry in self._withdrawn.items() if key not in ready}
        # A confirmed instance is not retracted, because the proxy may not have read it from the store yet.
        for key, (instance, sent_at) in list(self._sent.items()):
            if key not in (ready if instance.is_ready else self._withdrawn) or now >= sent_at + TTL_S:
                await self._send(now, key, None)
                del self._sent[key]
        for key in overdue:
            instance, registration = ready[key]
            registration.keep_routes()
            await self._report(instance, now)
        for instance, since in list(self._withdrawn.values()):
            if now >= since + 2 * CHECK_S:  # By then, a working store has been asked.
                await self._report(instance, now)

    async def _report(self, instance: Instance, now: float) -> None:
        sent_instance, sent_at = self._sent.get(instance.key, (None, 0.0))
        if sent_instance is None:
            where = "not in the store" if instance.is_ready else "still in the store"
            log.info("%s/%s is %s; telling this host's proxy", instance.service, instance.id, where)
        if instance != sent_instance or now >= sent_at + REPEAT_S:
            self._sent[instance.key] = instance, now
            await self._send(now + TTL_S, instance.key, encode(instance))

    async def _send(self, expires_at: float, key: bytes, value: bytes | None) -> None:
        """Waits while the channel is full, for example because the proxy is restarting."""
        datagram = local_instances.pack(expires_at, key, value)
        await asyncio.get_running_loop().sock_sendall(self._channel, datagram)
