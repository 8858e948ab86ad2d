"""Saves what a proxy has read from the store, so that it can restart while the store is unavailable.

The files are a cache. A file that is missing, corrupt or of a later version is ignored, and a failure to write one only
causes a warning.

The first line of a file is a JSON snapshot. Each further line is a JSON merge patch (RFC 7386) to the snapshot's
content. A file is replaced once its patches are larger than its snapshot, so the amortized cost of saving a change is
proportional to the size of the change. A last line that a crash has truncated is ignored.
"""

import asyncio
import contextlib
import json
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.catalog import instance
from kvstore.catalog.route_rules import decode_rules, encode_rules
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.routing.directory import Directory, DirectoryUpdate
from kvstore.shared import disk_sync
from kvstore.shared.system.durable import write_file
from kvstore.shared.system.local_instances import WITHDRAWN

VERSION = 2
"""Version 1 has no patches, and is read in the same way."""
DELAY_S = 0.25
"""Changes are written this many seconds later, so that writing does not delay routing to a new instance."""
RETRY_S = 10.0
MIN_PATCHED_BYTES = 16 << 10
"""A smaller snapshot is always replaced, which costs about as much as appending to it."""

log = logging.getLogger(__name__)


class SavedFile:
    """A file that is updated in the background after changed() is called."""

    def __init__(
        self,
        path: Path,
        content: Callable[[], Any],
        dump: Callable[[Any], object],
        take_patch: Callable[[], Mapping[str, Any]] | None = None,
    ) -> None:
        """`content` returns a snapshot in the event loop. `dump` converts it to JSON values in another thread.
        `take_patch` returns the changes to those values since the last snapshot or patch."""
        self._dump = dump
        self._take_patch = take_patch
        self._room_bytes = 0  # for patches; 0 during a write and after a failed one
        self._identity = (0, 0)  # the file's inode and size after the last write
        self._lock = threading.Lock()  # The last write may begin while a thread is still writing.
        self.problem = ""  # the cause and the remedy while the file cannot be written
        self._path = path
        self._content = content
        self._changed = asyncio.Event()

    def changed(self) -> None:
        self._changed.set()

    def restore(self, load: Callable[[Any], None]) -> None:
        """Passes the saved content to `load`, which may raise any exception that malformed JSON values cause."""
        try:
            snapshot, *patches = self._path.read_bytes().split(b"\n")
            saved = json.loads(snapshot)
            if saved["version"] in (1, VERSION):
                with contextlib.suppress(ValueError):
                    for patch in patches:
                        _merge(saved["content"], json.loads(patch))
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
                    self._room_bytes = await asyncio.to_thread(self._next_write())
                    self.problem = ""
                # RuntimeError means that no thread can be started.
                except (OSError, MemoryError, RuntimeError) as error:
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
                    self._next_write()()

    def _next_write(self) -> Callable[[], int]:
        """Returns a function that saves the present state, and that returns how many bytes of patches may follow."""
        room_bytes, self._room_bytes = self._room_bytes, 0
        if room_bytes > 0 and self._take_patch is not None and self._is_unchanged():
            return partial(self._append, self._take_patch(), room_bytes)
        return partial(self._write, self._content())

    def _is_unchanged(self) -> bool:
        """Returns False if the file was deleted or replaced, for example by another proxy during a takeover."""
        try:
            return _identity(self._path) == self._identity
        except OSError:
            return False

    def _write(self, content: object) -> int:
        with self._lock:
            # json.dumps() would hold the GIL, and so stall all requests, until it has encoded everything.
            chunks = json.JSONEncoder().iterencode({"version": VERSION, "content": self._dump(content)})
            data = b"".join(chunk.encode() for chunk in chunks)
            write_file(self._path, data)
            self._identity = _identity(self._path)
        return len(data) if len(data) >= MIN_PATCHED_BYTES else 0

    def _append(self, patch: Mapping[str, Any], room_bytes: int) -> int:
        line = b"\n" + json.dumps(patch).encode()
        with self._lock, open(os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW), "ab") as file:
            file.write(line)
            file.flush()
            disk_sync.fsync(file.fileno())
            inode, size = self._identity
            self._identity = inode, size + len(line)
        return room_bytes - len(line)


def _identity(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_ino, status.st_size


def _merge(content: dict[str, Any], patch: Mapping[str, Any]) -> None:
    for key, value in patch.items():
        if value is None:
            content.pop(key, None)
        elif isinstance(value, dict):
            _merge(content[key], value)
        else:
            content[key] = value


class SavedDirectory:
    """Passes each Directory (the services and routes) from the store to a proxy, and saves it to a file. restore()
    passes the saved Directory instead.
    """

    def __init__(self, path: Path, pass_on: DirectoryUpdate) -> None:
        self.file = SavedFile(path, self._snapshot, self._dump, self._take_patch)
        self._saved = Directory()  # as of the last snapshot or patch
        self._unsaved_services: set[str] = set()
        self._pass_on = pass_on
        self._current: Directory | None = None
        self._restored_services: set[str] = set()  # the services that came from the file
        # Until the store responds: the restored directory, all instances of the file, and its usable ones.
        self._restored: Directory | None = None
        self._from_file: dict[bytes, instance.Instance] = {}
        self._restored_instances: dict[str, list[instance.Instance]] = {}

    def update(self, directory: Directory, changed: Set[str]) -> None:
        if directory is not self._current:  # A new watcher does not name the services that are gone.
            self._unsaved_services.update(self._saved.services)
        self._pass_on(directory, changed | self._restored_services if self._restored_services else changed)
        self._current, self._restored_services = directory, set()
        self._restored, self._from_file, self._restored_instances = None, {}, {}
        self._unsaved_services.update(changed)
        self.file.changed()

    def restore(self) -> None:
        """Passes the saved directory on, unless the store has provided one."""
        if self._current is None:
            self.file.restore(self._load)

    def amend(self, service: str, known: Sequence[instance.Instance]) -> None:
        """Adds instances that are known without the store to the restored directory, in place of those of the previous
        call for the service. Only the file knows about drains and traffic splits, so its state and weight apply."""
        if self._restored is None:
            return
        by_id = {restored.id: restored for restored in self._restored_instances.get(service, ())}
        for current in known:
            saved = self._from_file.get(current.key, current)
            state = saved.state if current.is_ready and saved.answer != WITHDRAWN else current.state
            by_id[current.id] = replace(current, state=state, weight=saved.weight)
        self._restored.services[service] = [by_id[instance_id] for instance_id in sorted(by_id)]
        if not by_id:
            del self._restored.services[service]
        self._restored_services.add(service)
        self._pass_on(self._restored, {service})

    def _snapshot(self) -> tuple[RouteTable, list[instance.Instance]]:
        assert self._current is not None
        services = {name: self._current.weighted(name) for name in self._current.services}
        self._saved = Directory(services, self._current.routes)
        self._unsaved_services.clear()
        return self._current.routes, self._saved.instances

    def _take_patch(self) -> dict[str, Any]:
        assert self._current is not None
        current, saved = self._current, self._saved
        changes = current.routes.changes_since(saved.routes)
        routes = {str(route): owner or None for route, _, owner in changes}
        announced = {str(route): current.routes.is_announced(route) or None for route, _, _ in changes}
        services = current.routes.services_with_other_rules(saved.routes)
        rules = dict.fromkeys(_saved_rules(saved.routes, services)) | _saved_rules(current.routes, services)
        saved.routes = current.routes
        instances: dict[str, str | None] = {}
        for service in self._unsaved_services:
            weighted = current.weighted(service)
            instances |= _instance_patch(saved.services.pop(service, ()), weighted)
            if weighted:
                saved.services[service] = weighted
        self._unsaved_services.clear()
        return {"routes": routes, "announced": announced, "rules": rules, "instances": instances}

    @staticmethod
    def _dump(snapshot: tuple[RouteTable, list[instance.Instance]]) -> dict[str, Any]:
        routes, instances = snapshot
        return {
            "boot": _boot_id(),
            "routes": {str(route): owner for route, owner in routes.items()},
            "announced": {str(route): True for route, _ in routes.items() if routes.is_announced(route)},
            "rules": _saved_rules(routes, routes.stored_rules),
            "instances": {current.key.decode(): instance.encode(current).decode() for current in instances},
        }

    def _load(self, saved: dict[str, Any]) -> None:
        # After a reboot, this host's addresses may belong to other containers.
        stale_host = None if saved["boot"] == _boot_id() else socket.gethostname()
        services: dict[str, list[instance.Instance]] = {}
        for key, value in saved["instances"].items():
            decoded = self._from_file[key.encode()] = instance.decode(key.encode(), value.encode())
            if decoded.host != stale_host:
                services.setdefault(decoded.service, []).append(decoded)
        for instances in services.values():
            instances.sort(key=lambda restored: restored.id)  # Patches add instances at the end.
        announced = saved.get("announced", {})  # Version 0.3.0 neither writes nor reads this field.
        routes = RouteTable(
            Claim(owner, parse_route(route), 0, route in announced)
            for route, owner in saved["routes"].items()
        )
        rules = {}
        # Version 0.9.0 neither writes nor reads this field.
        for name, value in saved.get("rules", {}).items():
            service, _, route = name.partition("/")
            rules[service, parse_route(route)] = decode_rules(value.encode())
        routes = routes.with_rules(rules)
        self._restored_services = set(services)
        self._restored, self._restored_instances = Directory({**services}, routes), services
        self._pass_on(self._restored, set(services))
        log.warning(
            "the store has not responded; using the %d saved routes until it does", len(saved["routes"])
        )


def _saved_rules(routes: RouteTable, services: Iterable[str]) -> dict[str, str]:
    """Returns the stored access rules of these services, by SERVICE/ROUTE."""
    return {
        f"{service}/{route}": encode_rules(rules).decode()
        for service in services
        for route, rules in routes.stored_rules.get(service, {}).items()
    }


def _instance_patch(
    before: Sequence[instance.Instance], after: Sequence[instance.Instance]
) -> dict[str, str | None]:
    old = {previous.key: previous for previous in before}
    changed = [current for current in after if old.pop(current.key, None) != current]
    return {key.decode(): None for key in old} | {
        current.key.decode(): instance.encode(current).decode() for current in changed
    }


def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
