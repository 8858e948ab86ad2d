"""A value that is loaded from files and reloaded when they change, for example when a certificate is renewed."""

import os
from collections.abc import Callable, Sequence

Stamp = tuple[int, int, int] | None  # inode, size and modification time; None if the file is missing


class ReloadableValue[T]:
    """Caches the result of `load` until one of the files changes. If a reload fails, the previous value stays in use
    and every later call retries."""

    def __init__(
        self,
        paths: Sequence[str],
        load: Callable[[], T],
        error_type: type[Exception],
        on_reload: Callable[[list[str], str], None],
    ) -> None:
        """`error_type` is the exception type that `load` raises. `on_reload(changed_files, error)` is called after a
        reload, with "" as `error` if the reload succeeded. The same error is reported only once."""
        self._load = load
        self._error_type = error_type
        self._on_reload = on_reload
        self.problem = ""  # why the changed files are not in use
        self._stamps = {path: _stamp(path) for path in paths}  # before loading, to catch a concurrent change
        self.last = load()

    def current(self) -> T:
        """Returns the value, reloading it if a file has changed. This blocks, usually for microseconds."""
        stamps = {path: _stamp(path) for path in self._stamps}
        changed = [path for path, stamp in stamps.items() if stamp != self._stamps[path]]
        if not changed:
            self.problem = ""
            return self.last
        try:
            self.last = self._load()
        except self._error_type as error:
            if str(error) != self.problem:
                self.problem = str(error)
                self._on_reload(changed, self.problem)
        else:
            self._stamps, self.problem = stamps, ""
            self._on_reload(changed, "")
        return self.last


def _stamp(path: str) -> Stamp:
    """Returns a value that changes when the file is replaced or rewritten, or when a symbolic link is retargeted, as
    Kubernetes does."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
