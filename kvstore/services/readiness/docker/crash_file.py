"""Keeps the crashes that the announcer has observed across its restarts, because no description of a container tells
a crash from a stop.

Format 1 is a JSON object. Its member "crashes" maps a container's ID to the Unix time at which the crashed run started.
Without the file, such a container is judged by its exit status.
"""

import asyncio
import json
import logging
from pathlib import Path

from kvstore.shared.system.durable import write_file

FORMAT = 1

log = logging.getLogger(__name__)


class CrashFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._saved: dict[str, float] = {}
        self._writing: asyncio.Task[None] | None = None

    def read(self) -> dict[str, float]:
        """Returns the saved crashes. A file that cannot be used must not keep containers from being announced."""
        try:
            content = json.loads(self._path.read_bytes())
            if content["format"] != FORMAT:
                raise ValueError(f"its format is not {FORMAT}")
            self._saved = dict(content["crashes"])
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, KeyError) as error:
            log.warning("ignoring the earlier crashes of containers in %s: %s", self._path, error)
        return dict(self._saved)

    def update(self, crashes: dict[str, float]) -> None:
        """Saves a change in the background, so that a slow disk delays no announcement. Call this periodically."""
        if crashes != self._saved and (self._writing is None or self._writing.done()):
            self._saved = dict(crashes)
            self._writing = asyncio.create_task(asyncio.to_thread(self._write))

    def _write(self) -> None:
        try:
            write_file(self._path, json.dumps({"format": FORMAT, "crashes": self._saved}).encode())
        except OSError as error:
            log.warning("cannot save the crashes of containers in %s: %s", self._path, error.strerror)
