"""Observes the listening sockets of this process and its parent, through Linux's /proc. On other operating systems,
this module finds no sockets.
"""

import asyncio
import os

from kvstore.services.readiness.listening_sockets import listening_inodes, socket_descriptors
from kvstore.shared.backoff import Backoff

CHECK_S = 0.05
"""Seconds between checks that a listening socket is still open. Each check is one system call."""
SEARCH_MAX_S = 2.0
"""The longest pause in seconds between searches for the socket. Behind a port mapping, the process listens on a
different port than the announced one, so the search never ends.
"""


class Listener:
    """The sockets on which this process accepts connections for one TCP port."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._inodes: set[int] = set()  # the inodes of all sockets on the port, as of the last search
        self._descriptors: dict[int, int] = {}  # the inode of each descriptor of this process
        self._was_found = False

    async def until_open(self) -> None:
        """Waits until this process listens on the port."""
        backoff = Backoff(CHECK_S, SEARCH_MAX_S)
        while not self._is_open():  # noqa: ASYNC110 - the kernel sends no event
            await asyncio.sleep(backoff.next_s())

    async def until_closed(self) -> None:
        """Waits until this process has listened on the port and no longer does."""
        await self.until_open()
        while self._is_open():  # noqa: ASYNC110
            await asyncio.sleep(CHECK_S)

    def is_kept_by_parent(self) -> bool:
        """Returns whether this process is a worker whose supervisor keeps the port open. New connections then wait for
        the next worker instead of being refused."""
        self._is_open()  # updates _was_found
        return self._was_found and bool(socket_descriptors(os.getppid(), listening_inodes(self._port)))

    def _is_open(self) -> bool:
        if any(_inode(descriptor) == inode for descriptor, inode in self._descriptors.items()):
            return True
        inodes = listening_inodes(self._port)
        # Search the descriptors only after a change, because a server may have thousands of them.
        if inodes != self._inodes or self._descriptors:
            self._inodes, self._descriptors = inodes, socket_descriptors(os.getpid(), inodes)
        self._was_found |= bool(self._descriptors)
        return bool(self._descriptors)


def _inode(descriptor: int) -> int | None:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None
