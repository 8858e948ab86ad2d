"""Writes the certificates that the store has lost back to it, so that they are not ordered again.

It also records the configured CA, for kvctl and for the proxies that have none.
"""

import asyncio
import contextlib
import logging

from kvstore.client import Client, ClientError, Compare, Op
from kvstore.services.certificates.feed import Mirror
from kvstore.services.certificates.records import AUTHORITY_KEY, Preference, encode
from kvstore.services.certificates.selection import ServedCertificates

PAUSE_S = 1.0
"""Seconds between two rounds of writes, in which the mirror catches up."""
STOP_TIMEOUT_S = 1.0
"""The most seconds by which an unavailable store delays the proxy's exit."""

log = logging.getLogger(__name__)


class WriteBack:
    """Repairs the store from a proxy's memory. run() continues until it is canceled."""

    def __init__(self, mirror: Mirror, served: ServedCertificates, secret_id: str, authority: str) -> None:
        """`authority` is the name of this proxy's CA, or ""."""
        self._mirror = mirror
        self._served = served
        self._secret_id = secret_id
        self._authority = authority
        self._has_recorded_authority = False
        self._has_displaced_authority = False
        self._wake = asyncio.Event()
        mirror.listeners.append(self._wake.set)

    async def run(self, client: Client) -> None:
        last_error = ""
        try:
            while await self._wake.wait():
                self._wake.clear()
                try:
                    await self.write(client)
                    last_error = ""
                except ClientError as error:
                    if str(error) != last_error:
                        log.warning("cannot update the certificates in the store: %s; retrying", error)
                    last_error = str(error)
                    self._wake.set()
                await asyncio.sleep(PAUSE_S)
        finally:
            await self._withdraw_authority(client)

    async def write(self, client: Client) -> None:
        """Performs one round of writes. Raises ClientError."""
        if not self._mirror.accepts(self._secret_id):
            return
        await self._record_authority(client)
        for site in list(self._served.lost):
            if (certificate := self._served.lost_certificate(site)) is not None:
                key, revision = site.key("issued"), self._mirror.records.certificate(site).revision
                put = Op.put(key, encode(certificate))
                if (await client.txn([Compare.mod_revision(key) == revision], [put])).succeeded:
                    log.info("%s: restored its certificate to the store", site.name)

    async def _record_authority(self, client: Client) -> None:
        """Overwrites another CA only at the start, so that proxies with different CAs do not take turns."""
        recorded = self._mirror.records.authority
        if self._authority not in ("", recorded) and not (recorded and self._has_recorded_authority):
            await client.txn([], [Op.put(AUTHORITY_KEY, encode(Preference(self._authority)))])
            self._has_displaced_authority = bool(recorded)
        self._has_recorded_authority = True

    async def _withdraw_authority(self, client: Client) -> None:
        """Lets the remaining proxies record their CA again, for example after a trial with a staging CA."""
        if self._has_displaced_authority:
            is_unchanged = Compare.value(AUTHORITY_KEY) == encode(Preference(self._authority))
            with contextlib.suppress(ClientError, TimeoutError):
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await client.txn([is_unchanged], [Op.delete(AUTHORITY_KEY)])
