"""Stores the last valid snapshot of live settings in a file that the processes of a host share.

Version 1 is a JSON object with `version`, `prefix`, `revision`, `listed_ns`, `received_ns` and `entries`. Each entry is
[key, value, create revision, mod revision, version, lease], with the key and value in Base64.

Invariant: an older snapshot never replaces a newer one. Writers compare and replace under a lock on PATH.lock.
"""

import contextlib
import json
import logging
import os
import sys
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from dataclasses import astuple
lazy import fcntl

from kvstore.client.arguments import to_text
from kvstore.client.recipes.snapshots import ViewSnapshot
from kvstore.client.results import KeyValue
from kvstore.shared.system import durable

VERSION = 1
LOCK_ATTEMPTS, LOCK_PAUSE_S = 20, 0.01
"""A request waits at most 0.2 s for another writer, which may be suspended."""
RETRY_S = 10.0
"""Seconds between attempts to write a file that could not be written."""

log = logging.getLogger(__name__)


def is_newer(snapshot: ViewSnapshot, other: ViewSnapshot) -> bool:
    """Returns whether `snapshot` shows a later state than `other`. Revisions restart in a restored or replaced store,
    so they decide only if the two reads overlapped, or if the clock was set back."""
    if max(snapshot._received_ns, other._received_ns) <= time.time_ns():
        if snapshot._listed_ns > other._received_ns:
            return True
        if other._listed_ns > snapshot._received_ns:
            return False
    return snapshot.revision > other.revision


class FallbackFile:
    """The file for one prefix. Its methods log errors instead of raising them."""

    def __init__(self, path: str | os.PathLike[str], prefix: str) -> None:
        self._path = os.path.abspath(path)
        self._prefix = prefix
        self._saved: ViewSnapshot | None = None
        self._failed: ViewSnapshot | None = None
        self._retry_at = 0.0

    def load(self) -> ViewSnapshot | None:
        """Returns the stored snapshot, or None if the file is missing or unusable."""
        try:
            with open(self._path, "rb") as file:
                return self._decode(file.read())
        except FileNotFoundError:
            return None
        except Exception as error:  # Corrupt JSON can have any shape.
            # The repr() of a UnicodeDecodeError would contain the whole file, including its secrets.
            log.warning("ignoring the fallback file %s: %s: %s", self._path, type(error).__name__, error)
            return None

    def save(self, snapshot: ViewSnapshot) -> None:
        """Stores the snapshot unless the file has a newer one. Repeating a successful call costs no I/O."""
        if snapshot is self._saved or (snapshot is self._failed and time.monotonic() < self._retry_at):
            return
        try:
            with _locked(f"{self._path}.lock"):
                stored = self.load()
                if stored is None or is_newer(snapshot, stored):
                    durable.write_file(self._path, self._encode(snapshot))
            self._saved = snapshot
        except OSError as error:
            if snapshot is not self._failed:
                log.warning("cannot write the fallback file %s: %s; retrying", self._path, error)
            self._failed, self._retry_at = snapshot, time.monotonic() + RETRY_S

    def _encode(self, snapshot: ViewSnapshot) -> bytes:
        document = {
            "version": VERSION,
            "prefix": self._prefix,
            "revision": snapshot.revision,
            "listed_ns": snapshot._listed_ns,
            "received_ns": snapshot._received_ns,
            "entries": [
                [b64encode(key).decode(), b64encode(value).decode(), *numbers]
                for key, value, *numbers in map(astuple, snapshot._entries().values())
            ],
        }
        return json.dumps(document).encode() + b"\n"

    def _decode(self, content: bytes) -> ViewSnapshot:
        document = json.loads(content)
        for name, expected in (("version", VERSION), ("prefix", self._prefix)):
            if document[name] != expected:
                raise ValueError(f"invalid {name} {document[name]!r}: expected {expected!r}")
        kvs = [
            KeyValue(b64decode(key, validate=True), b64decode(value, validate=True), *map(int, numbers))
            for key, value, *numbers in document["entries"]
        ]
        snapshot = ViewSnapshot(int(document["revision"]), 0, {to_text(kv.key): kv for kv in kvs})
        snapshot._listed_ns, snapshot._received_ns = int(document["listed_ns"]), int(document["received_ns"])
        return snapshot


@contextlib.contextmanager
def _locked(path: str) -> Iterator[None]:
    """Excludes other writers, except on Windows. Raises OSError."""
    if sys.platform == "win32":
        yield
        return

    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600), "wb") as file:
        for _ in range(LOCK_ATTEMPTS):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(LOCK_PAUSE_S)
        else:
            raise TimeoutError(f"another process holds {path}")
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # A process that was forked meanwhile would keep the lock.
