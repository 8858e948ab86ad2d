"""The settings and callbacks that stream-based and lease-based registrations share."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from kvstore.catalog.instance import Instance
from kvstore.client.endpoints import Endpoint

WITHDRAW_TIMEOUT_S: Final = 1.0
LINGERING: Final = "the announcer has stopped; waiting for its successor"
"""The `answer` of an instance that its announcer has left in the store. This text is part of the stored format,
because the next announcer, which may be of another release, compares it."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Terms:
    """The settings and callbacks of one registration."""

    ttl_ms: int
    grace_ms: int  # how long the store keeps the instance after its stream broke
    take_over: bool  # take the name from another announcer
    on_connected: Callable[[Endpoint], Awaitable[None]]
    """Awaited for each new connection to the store, before anything is announced on that connection."""
    on_lease: Callable[[int, Instance | None], None]
    """Called with the id of the lease and the instance after each announcement, and with 0 and None after the
    withdrawal."""
    on_shared: Callable[[], None]
    """Called if another process on this host has announced the same address. This process then waits for the other
    process to exit."""


def log_announced(instance: Instance, revision: int) -> None:
    log.info(
        "%s %s/%s at %s (%s), revision %d",
        "announced" if instance.is_serving else "without traffic:",
        instance.service,
        instance.id,
        instance.address,
        instance.state,
        revision,
    )
