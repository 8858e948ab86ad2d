"""Runs the agent in the Docker announcer's process. Invariant: the failure of one never ends the other."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

from kvstore.catalog.instance import is_loopback
from kvstore.services.readiness.docker.address import Site
from kvstore.shared.system import sd_notify
from kvstore.up.agent.loop import Agent
from kvstore.up.files import HostFiles
from kvstore.up.kinds import Managed, identify

RESTART_S = 2.0

log = logging.getLogger(__name__)


def describe_host(directory: Path, site: Site) -> None:
    """Gives the announcer of a managed host that host's name and address. Raises CertsError and OSError."""
    if isinstance(identify(directory), Managed):
        state = HostFiles(directory).state()
        site.name, site.is_managed = state.name, True
        if not is_loopback(state.address):
            site.host = f"[{state.address}]" if ":" in state.address else state.address


async def run_with_agent(directory: Path, announce: Callable[[], Awaitable[int]]) -> int:
    """Returns the exit status of `announce`, which is called again after an exception."""
    agent = asyncio.create_task(Agent(directory, has_own_process=False).run())
    try:
        while True:
            try:
                return await announce()
            except Exception as error:
                log.exception("the announcer has failed; restarting it in %g s", RESTART_S)
                with contextlib.suppress(OSError):
                    sd_notify.send(f"STATUS=the announcer has failed: {error!r}".encode())
            await asyncio.sleep(RESTART_S)
    finally:
        agent.cancel()
        await asyncio.wait([agent])
