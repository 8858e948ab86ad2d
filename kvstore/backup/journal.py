"""Records the progress of a live migration in a file, so that it can resume after an interruption."""

from __future__ import annotations

import base64
import contextlib
import json
import os
from typing import Any


class BadJournal(ValueError):
    """The file cannot be parsed, or belongs to a migration between other clusters."""


class Journal:
    def __init__(self, path: str, source: int, target: int) -> None:
        """Reads the file if it exists. path "": keep the progress in memory only. source, target: cluster ids. Raises
        BadJournal."""
        self._path = path
        self._clusters = {"source": f"{source:x}", "target": f"{target:x}"}
        self._is_written = False
        self.revision = 0
        """Of the source: during the copy, the one that is copied; then the last one that was followed."""
        self.next_key = b""  # where the copy resumes
        self.copied = False
        self.continues = False  # the target has the source's revisions, and gets its next ones
        self.resumed = bool(path) and os.path.exists(path)
        if not self.resumed:
            return
        try:
            with open(path, encoding="utf-8") as file:
                found = json.load(file)
            clusters = {name: found[name] for name in self._clusters}
            self.revision, self.copied = found["revision"], found["copied"]
            self.continues = found.get("continues", False)
            self.next_key = base64.b64decode(found["next_key"], validate=True)
        except (ValueError, TypeError, KeyError) as error:
            raise BadJournal(f"{path} is not the state of a migration: {error}") from None
        if clusters != self._clusters:
            raise BadJournal(
                f"{path} is of a migration from cluster {clusters['source']} to {clusters['target']}, "
                f"not from {source:x} to {target:x}"
            )

    def note(self, **progress: Any) -> None:
        """Sets some of the four, and replaces the file in one step. No fsync: steps that a crash loses are repeated. So
        are those that cannot be written, because the disk is full or there is no file descriptor. Raises OSError for
        the first."""
        vars(self).update(progress)
        if not self._path:
            return
        content = {name: getattr(self, name) for name in ("revision", "copied", "continues")}
        content |= {**self._clusters, "next_key": base64.b64encode(self.next_key).decode()}
        try:
            with open(f"{self._path}.part", "w", encoding="utf-8") as file:
                json.dump(content, file)
            os.replace(f"{self._path}.part", self._path)
        except OSError:
            if not self._is_written:
                raise
        self._is_written = True

    def remove(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
