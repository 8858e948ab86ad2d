"""The TCP check of a container's published port.

A port forwarder accepts every connection, and closes it if the container refuses. An open connection therefore proves
little until the forwarder has had time to give up. Where possible, the container's socket table decides instead.
"""

import asyncio

from kvstore.services.readiness.checks.network_probe import TcpProbe
from kvstore.services.readiness.checks.probe import Answer, CheckTarget, Failure, Forwarding
from kvstore.services.readiness.checks.socket_table import ANY_IPV4, is_visible, listening_addresses

FORWARDING_S = 0.1
"""The seconds that Docker's proxy may take to pass on a refusal."""
ROOTLESS_RETRY_S = 0.2
"""The seconds for which the forwarder of a rootless engine retries a refused connection, rounded up."""
ROOTLESS_FORWARDING_S = 0.5
"""The seconds that a rootless forwarder may take to pass on a refusal on a busy host."""


def is_guess(target: CheckTarget) -> bool:
    """Returns whether only timing can distinguish the target's application from a rootless engine's forwarder."""
    forwarding = target.forwarding
    return forwarding is not None and forwarding.is_rootless and not is_visible(forwarding)


class ForwardedTcpProbe(TcpProbe):
    """Succeeds if the application behind the published port at `address` accepts a connection."""

    def __init__(self, address: str, timeout_s: float, forwarding: Forwarding | None = None) -> None:
        super().__init__(address, timeout_s)
        self._forwarding = forwarding
        self._reached: set[str] = set()  # the container's listening addresses at the last successful check

    async def _ask(self) -> Answer:
        addresses = self._listening_addresses()
        if addresses == set() or not await self._stays_open(self._wait_s(addresses)):
            return Answer(
                False,
                f"nothing listens behind the published port {self._address}",
                failure=Failure.NO_LISTENER,
            )
        self._reached = addresses or set()
        return Answer(True)

    def _listening_addresses(self) -> set[str] | None:
        if self._forwarding is None or not (port := self._forwarding.container_port(self._port)):
            return None
        return listening_addresses(self._forwarding, port)

    def _wait_s(self, addresses: set[str] | None) -> float:
        if self._forwarding is None or not self._forwarding.is_rootless:
            return FORWARDING_S
        # The forwarder may be unable to reach a listener on another address, such as the container's loopback.
        is_reachable = addresses is not None and (ANY_IPV4 in addresses or addresses == self._reached)
        return FORWARDING_S if is_reachable else ROOTLESS_FORWARDING_S

    async def _stays_open(self, wait_s: float) -> bool:
        reader, writer = await self._connect()
        try:
            async with asyncio.timeout(min(wait_s, self._timeout_s / 2)):
                return bool(await reader.read(1))
        except TimeoutError:
            return True
        except OSError:
            return False
        finally:
            writer.transport.abort()
