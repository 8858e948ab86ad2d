"""Records the progress of a live migration in a file, so that it can resume after an interruption."""

import base64
import contextlib
import json
import os
import time
from typing import Any

from kvstore.shared.system.durable import write_file

SAVE_INTERVAL_S = 0.1
"""Syncing the file after every revision would keep a migration from catching up with a busy source."""


class BadJournal(ValueError):
    """The file cannot be parsed, or belongs to a migration between other clusters."""


class Journal:
    """The progress of one migration, which is saved to a file after each step."""

    def __init__(self, path: str, source: int, target: int) -> None:
        """Reads the file if it exists. If `path` is "", the progress is kept in memory only. `source` and `target` are
        cluster IDs. Raises BadJournal."""
        self._path = path
        self._clusters = {"source": f"{source:x}", "target": f"{target:x}"}
        self._saved_revision, self._saved_at = 0, 0.0
        self._is_written = False
        self.revision = 0
        """The source revision that is being copied. After the copy, it is the last revision applied to the target."""
        self.next_key = b""  # where the copy resumes
        self.copied = False  # whether the copy step is complete
        self.continues = False  # whether the target has the source's revision numbers, and must keep them
        self.resumed = bool(path) and os.path.exists(path)
        if not self.resumed:
            return
        try:
            with open(path, encoding="utf-8") as file:
                saved = json.load(file)
            clusters = {name: saved[name] for name in self._clusters}
            self.revision, self.copied = saved["revision"], saved["copied"]
            self.continues = saved.get("continues", False)
            self.next_key = base64.b64decode(saved["next_key"], validate=True)
        except (ValueError, TypeError, KeyError) as error:
            raise BadJournal(f"{path} is not a migration state file: {error}") from None
        if clusters != self._clusters:
            raise BadJournal(
                f"{path} belongs to a migration from cluster {clusters['source']} to {clusters['target']}, "
                f"not from {source:x} to {target:x}"
            )

    def note(self, **progress: Any) -> None:
        """Updates `revision`, `next_key`, `copied` or `continues`, and replaces the file atomically.

        A failed write, as on a full disk, is ignored, because a lost update only makes the migration repeat some steps.
        Only a failure of the first write raises OSError.
        """
        vars(self).update(progress)
        self._saved_revision, self._saved_at = self.revision, time.monotonic()
        if not self._path:
            return
        content = {name: getattr(self, name) for name in ("revision", "copied", "continues")}
        content |= {**self._clusters, "next_key": base64.b64encode(self.next_key).decode()}
        try:
            write_file(self._path, json.dumps(content).encode())
        except OSError:
            if not self._is_written:
                raise
        self._is_written = True

    def save_progress(self, *, now: bool = False) -> None:
        """Saves a changed `revision`, at most once per SAVE_INTERVAL_S unless `now` is set."""
        if self.revision != self._saved_revision and (
            now or time.monotonic() >= self._saved_at + SAVE_INTERVAL_S
        ):
            self.note()

    def remove(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
