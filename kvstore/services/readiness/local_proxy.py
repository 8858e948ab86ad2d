"""Tells the proxy of `kvctl up` about the ready instances that the store has not confirmed.

While the store works, nothing is sent. system/local_instances.py describes the channel.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Iterable

from kvstore.services.readiness.registration import Registration
from kvstore.shared.instance import Instance, encode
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

    def __init__(self, channel: socket.socket, registrations: Callable[[], Iterable[Registration]]) -> None:
        self._channel = channel
        self._registrations = registrations
        self._unconfirmed: set[bytes] = set()  # the keys at the previous check
        self._sent: dict[
            bytes, tuple[Instance, float]
        ] = {}  # what the proxy may still use, and when it was sent

    async def run(self) -> None:
        while True:
            try:
                await self._check()
            except OSError as error:
                log.warning("cannot send an instance to this host's proxy: %s", error)
            await asyncio.sleep(CHECK_S)

    async def _check(self) -> None:
        now = time.monotonic()
        ready = {
            instance.key: (instance, registration)
            for registration in self._registrations()
            if (instance := registration.offered) is not None
        }
        unconfirmed = {key for key, (_, registration) in ready.items() if not registration.is_confirmed}
        overdue, self._unconfirmed = unconfirmed & self._unconfirmed, unconfirmed
        # A confirmed instance is not retracted, because the proxy may not have read it from the store yet.
        for key, (_, sent_at) in list(self._sent.items()):
            if key not in ready or now >= sent_at + TTL_S:
                await self._send(now, key, None)
                del self._sent[key]
        for key in overdue:
            instance, registration = ready[key]
            sent_instance, sent_at = self._sent.get(key, (None, 0.0))
            if instance != sent_instance or now >= sent_at + REPEAT_S:
                if key not in self._sent:
                    log.info(
                        "%s/%s is not in the store; telling this host's proxy", instance.service, instance.id
                    )
                registration.keep_routes()
                self._sent[key] = instance, now
                await self._send(now + TTL_S, key, encode(instance))

    async def _send(self, expires_at: float, key: bytes, value: bytes | None) -> None:
        """Waits while the channel is full, for example because the proxy is restarting."""
        datagram = local_instances.pack(expires_at, key, value)
        await asyncio.get_running_loop().sock_sendall(self._channel, datagram)
