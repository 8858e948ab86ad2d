"""Stops the command of an instance that has been withdrawn."""

import asyncio
import logging
import signal
import time

from kvstore.services.readiness.process import Child
from kvstore.services.readiness.shutdown import Shutdown

KILL_WAIT_S = 1.0
"""The longest wait in seconds for killed processes to release their ports."""
PATIENCE_FRACTION = 0.7
"""The part of the stop timeout for which a process that may have been signaled gets no second signal. The rest lets it
stop cleanly if it has had no signal after all."""

log = logging.getLogger(__name__)


async def stop_command(
    child: Child, shutdown: Shutdown, *, port: int, drain_s: float, timeout_s: float
) -> int | None:
    """Waits for `drain_s`, and then stops the command and its process group within `timeout_s`. Returns the command's
    exit status, or None if the command survives a signal other than SIGTERM or SIGINT."""
    if shutdown.has_command_finished:
        return 0  # The command may have started a server in the background on purpose.
    child.group.note_servers(port)
    await _drain(child, shutdown, drain_s)
    received = shutdown.signal or signal.SIGTERM
    if not child.exited.done():
        shutdown.stop_command()
    while True:
        deadline = time.monotonic() + timeout_s
        await asyncio.wait([child.exited], timeout=timeout_s)
        if child.exited.done():
            if await _stop_orphans(child, shutdown.stop_signal, deadline - time.monotonic()):
                return child.exited.result()
            break
        # After a second, different signal, the command gets the full `timeout_s` again.
        if shutdown.signal is not None and shutdown.signal != received:
            received = shutdown.signal
        elif shutdown.stop_signal is None and received not in (signal.SIGTERM, signal.SIGINT):
            return None
        else:
            break
    log.warning("the command did not stop within %g s: killed", timeout_s)
    child.group.signal(signal.SIGKILL)
    status = await asyncio.shield(child.exited)
    await _stop_orphans(child, None, KILL_WAIT_S)
    return status


async def _drain(child: Child, shutdown: Shutdown, drain_s: float) -> None:
    if not child.exited.done() and drain_s > 0:
        await asyncio.wait(
            [child.exited, shutdown.hurry], timeout=drain_s, return_when=asyncio.FIRST_COMPLETED
        )


async def _stop_orphans(child: Child, stop_signal: int | None, timeout_s: float) -> bool:
    """Returns whether the command's process group has become empty in time."""
    try:
        async with asyncio.timeout(timeout_s):
            await child.group.stop_orphans(stop_signal, PATIENCE_FRACTION * timeout_s)
    except TimeoutError:
        return False
    return True
