"""Saves what a proxy has read from the store, so that it can restart while the store is unavailable.

The files are a cache. A file that is missing, corrupt or of another version is ignored, and a failure to write one only
causes a warning.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
from collections.abc import Callable, Set
from pathlib import Path
from typing import Any

from kvstore.services.routing.directory import Directory, DirectoryUpdate
from kvstore.shared import instance
from kvstore.shared.routes import Claim, RouteTable, parse_route
from kvstore.shared.system.durable import write_file

VERSION = 1
DELAY_S = 0.25
"""Changes are written this many seconds later, so that writing does not delay routing to a new instance."""
RETRY_S = 10.0

log = logging.getLogger(__name__)


class SavedFile:
    """A JSON file that is replaced in the background after changed() is called."""

    def __init__(self, path: Path, content: Callable[[], Any], dump: Callable[[Any], object]) -> None:
        """`content` returns a snapshot in the event loop. `dump` converts it to JSON values in another thread."""
        self._dump = dump
        self.problem = ""  # the cause and the remedy while the file cannot be written
        self._path = path
        self._content = content
        self._changed = asyncio.Event()

    def changed(self) -> None:
        self._changed.set()

    def restore(self, load: Callable[[Any], None]) -> None:
        """Passes the saved content to `load`, which may raise any exception that malformed JSON values cause."""
        try:
            saved = json.loads(self._path.read_bytes())
            if saved["version"] == VERSION:
                load(saved["content"])
        except FileNotFoundError:
            pass
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            log.warning("ignoring %s: %s", self._path, error)

    async def run(self) -> None:
        """Writes the file after changes until it is canceled. Unsaved changes are written on cancellation."""
        loop = asyncio.get_running_loop()
        try:
            while await self._changed.wait():
                await asyncio.sleep(DELAY_S)
                self._changed.clear()
                started_at = loop.time()
                try:
                    await asyncio.to_thread(self._write, self._content())
                    self.problem = ""
                except (
                    OSError,
                    MemoryError,
                    RuntimeError,
                ) as error:  # RuntimeError: no thread can be started
                    cause = error.strerror if isinstance(error, OSError) else repr(error)
                    if not self.problem:
                        log.warning("cannot write %s: %s; trying again", self._path, cause)
                    self.problem = (
                        f"cannot save {self._path.name} ({cause}): check the disk's space and permissions"
                    )
                    self._changed.set()
                # Pause for 19 times as long as the write took, so that constant changes use at most 5% of the time.
                await asyncio.sleep(
                    RETRY_S if self.problem else min(19 * (loop.time() - started_at), RETRY_S)
                )
        finally:
            if self._changed.is_set():
                with contextlib.suppress(OSError):
                    self._write(self._content())

    def _write(self, content: object) -> None:
        write_file(self._path, json.dumps({"version": VERSION, "content": self._dump(content)}).encode())


class SavedDirectory:
    """Passes each Directory (the services and routes) from the store to a proxy, and saves it to a file. restore()
    passes the saved Directory instead.
    """

    def __init__(self, path: Path, pass_on: DirectoryUpdate) -> None:
        self.file = SavedFile(path, self._snapshot, self._dump)
        self._pass_on = pass_on
        self._current: Directory | None = None
        self._restored_services: Set[str] = frozenset()  # the services that came from the file

    def update(self, directory: Directory, changed: Set[str]) -> None:
        self._pass_on(directory, changed | self._restored_services if self._restored_services else changed)
        self._current, self._restored_services = directory, frozenset()
        self.file.changed()

    def restore(self) -> None:
        """Passes the saved directory on, unless the store has provided one."""
        if self._current is None:
            self.file.restore(self._load)

    def _snapshot(self) -> tuple[RouteTable, list[instance.Instance]]:
        assert self._current is not None
        return self._current.routes, self._current.instances

    @staticmethod
    def _dump(snapshot: tuple[RouteTable, list[instance.Instance]]) -> dict[str, Any]:
        routes, instances = snapshot
        return {
            "boot": _boot_id(),
            "routes": {str(route): owner for route, owner in routes.owners.items()},
            "instances": {current.key.decode(): instance.encode(current).decode() for current in instances},
        }

    def _load(self, saved: dict[str, Any]) -> None:
        # After a reboot, this host's addresses may belong to other containers.
        stale_host = None if saved["boot"] == _boot_id() else socket.gethostname()
        services: dict[str, list[instance.Instance]] = {}
        for key, value in saved["instances"].items():
            if (decoded := instance.decode(key.encode(), value.encode())).host != stale_host:
                services.setdefault(decoded.service, []).append(decoded)
        routes = RouteTable(Claim(owner, parse_route(route), 0) for route, owner in saved["routes"].items())
        self._restored_services = frozenset(services)
        self._pass_on(Directory({**services}, routes), self._restored_services)
        log.warning(
            "the store has not responded; using the %d saved routes until it does", len(routes.owners)
        )


def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
