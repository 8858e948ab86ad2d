"""Finds the problems that the proxy reports to its supervisor."""

import asyncio
import socket
import time
from collections.abc import Sequence, Set

from kvstore.client import Client, ClientError
from kvstore.client.errors import AuthenticationFailed, NoUserName, PermissionDenied, Unauthenticated
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.store_access import has_agent
from kvstore.shared.system import ticks

CHECK_S = 2.0
"""The seconds between two looks at the watches, and the time limit of a check."""
HUNG_S = 8.0
"""The most seconds between two checks on a host without an agent, so that a hung store is reported within 15 s."""
MIN_FAILURES = 2
"""The number of consecutive failed checks that make a problem, so that a quick restart of the member does not."""
SHORTAGE_S = 5.0
"""The seconds for which a shortage is reported after it last cost a connection."""
_NO_DESCRIPTORS = "has run out of file descriptors, and rejects connections: raise the limit on open files"


def resource_problem(proxy: BuiltinProxy) -> str:
    """Returns which resource the proxy lacks and the remedy, or ""."""
    recently = time.monotonic() - SHORTAGE_S
    if proxy.clients.out_of_memory_at > recently:
        return "has run out of memory, and closes connections: add memory, or block the client that its log names"
    try:
        socket.socket().close()
    except OSError:
        return _NO_DESCRIPTORS
    return _NO_DESCRIPTORS if proxy.out_of_descriptors_at > recently else ""


class StoreCheck:
    """Reads one key of each prefix whenever the client's watches are disturbed, to find out why.
    `problem` is the cause and the remedy of a lasting failure, or ""."""

    def __init__(self, client: Client, prefixes: Sequence[bytes]) -> None:
        self.problem = ""
        self._client = client
        self._prefixes = prefixes

    async def run(self) -> None:
        failure_count = 0
        while True:
            streams = set(self._client.caller.streams)
            problem = await self._check()
            failure_count = failure_count + 1 if problem else 0
            self.problem = problem if failure_count >= MIN_FAILURES else ""
            await (asyncio.sleep(CHECK_S / 4) if problem else self._until_disturbed(streams))

    async def _until_disturbed(self, streams: Set[object]) -> None:
        caller = self._client.caller
        # To a watch, a hung store looks like an idle one.
        due_at = time.monotonic() + HUNG_S - CHECK_S / 2
        while has_agent(self._client) or time.monotonic() < due_at:
            await asyncio.sleep(ticks.until_next_s(CHECK_S))
            if not streams or caller.streams != streams:
                return

    async def _check(self) -> str:
        try:
            async with asyncio.timeout(CHECK_S):
                await asyncio.gather(
                    *(self._client.get(key, count_only=True, serializable=True) for key in self._prefixes)
                )
        except (AuthenticationFailed, NoUserName, PermissionDenied, Unauthenticated) as error:
            return (
                f"the store rejects the proxy ({error.message}), so routes are not updated: "
                "check that this host was not removed, and that its user has the preset `proxy`"
            )
        except ClientError, OSError:
            return "cannot reach the store, so routes are not updated: check the member and the proxy's log"
        return ""
