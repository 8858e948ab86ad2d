"""What was made of files, and is made again when they were replaced or rewritten, as renewed certificates are."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

T = TypeVar("T")
Stamp = tuple[int, int, int] | None  # inode, size, time of change; None: no such file


class Reloaded(Generic[T]):
    """If changed files cannot be used, what was made before stays in use, and each further call tries again."""

    def __init__(
        self,
        paths: Sequence[str],
        load: Callable[[], T],
        failure: type[Exception],
        tell: Callable[[list[str], str], None],
    ) -> None:
        """failure: what load() raises. tell(changed files, what is wrong with them): "" where nothing is. A problem is
        told once."""
        self._load = load
        self._failure = failure
        self._tell = tell
        self._problem = ""
        self._stamps = {path: _stamp(path) for path in paths}  # before reading: a change meanwhile is noticed
        self.last = load()

    def current(self) -> T:
        """Blocking, usually for microseconds."""
        stamps = {path: _stamp(path) for path in self._stamps}
        changed = [path for path, stamp in stamps.items() if stamp != self._stamps[path]]
        if not changed:
            return self.last
        try:
            self.last = self._load()
        except self._failure as error:
            if str(error) != self._problem:
                self._problem = str(error)
                self._tell(changed, self._problem)
        else:
            self._stamps, self._problem = stamps, ""
            self._tell(changed, "")
        return self.last


def _stamp(path: str) -> Stamp:
    """Changes when the file is replaced or rewritten, or a symbolic link is pointed elsewhere, as Kubernetes does."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns
