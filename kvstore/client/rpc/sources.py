"""The files from which a running client takes new endpoints, so that it outlives the members that it started with.

A file that is missing, empty or invalid changes nothing, because it may be in the middle of an update.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from kvstore.client import contexts
from kvstore.client.endpoints import Endpoint, parse_endpoints
from kvstore.shared.text_files import SETTINGS_BYTES_MAX

ENDPOINTS_FILE_VARIABLE = "_KVCTL_ENDPOINTS_FILE"
"""The variable with which `kvctl up` names the file of endpoints for its child processes."""


class Source(Protocol):
    """A file with connection settings."""

    def read(self) -> Mapping[str, str]:
        """Returns the present "endpoints" and, if the source supplies them, "cacert", "cert" and "key". Raises OSError
        or ValueError."""


class FollowedEndpoints(tuple[str, ...]):
    """Endpoints that remember their source. A client follows the source only if it is given this very object, so any
    selection of the endpoints stays fixed."""

    source: Source


def followed(endpoints: Iterable[str], source: Source | None) -> tuple[str, ...]:
    """Returns the endpoints, marked with their source if they have one."""
    if source is None:
        return tuple(endpoints)
    marked = FollowedEndpoints(endpoints)
    marked.source = source
    return marked


def source_of(endpoints: object) -> Source | None:
    return endpoints.source if isinstance(endpoints, FollowedEndpoints) else None


class EndpointsFile:
    """A file whose first line lists endpoints, separated by commas."""

    def __init__(self, path: str) -> None:
        self._path = os.path.abspath(path)
        self._valid_line: str | None = None

    def read(self) -> Mapping[str, str]:
        with open(self._path, encoding="utf-8") as file:
            line = file.readline(SETTINGS_BYTES_MAX).strip()
        if line != self._valid_line:
            parse_endpoints(line)
            self._valid_line = line
        return {"endpoints": line}


class ContextSource:
    """One named context. `kvctl context use` therefore never redirects a running client."""

    def __init__(self, path: str, name: str, given: Mapping[str, str]) -> None:
        """`given` holds the settings that override those of the context."""
        self._path, self._name = os.path.abspath(path), name
        self._keys = ("endpoints", *(() if given.keys() & contexts.PATHS else contexts.TLS_FILES))
        self._stamp = (0, 0, 0)
        self._context: Mapping[str, str] = {}
        self._first = self._load()

    def read(self) -> Mapping[str, str]:
        context, first = self._load(), self._first
        # Such a context may describe another cluster, which must not get this client's password.
        if context.keys() != first.keys() or any(
            context.get(key) != first.get(key) for key in ("user", "password")
        ):
            raise ValueError(f'context "{self._name}" has another login')
        return {key: context[key] for key in self._keys if key in context}

    def _load(self) -> Mapping[str, str]:
        status = os.stat(self._path)
        stamp = (status.st_ino, status.st_size, status.st_mtime_ns)
        if stamp != self._stamp:
            self._context = contexts.with_separate_files(contexts.load(self._path).settings(self._name))
            self._stamp = stamp
        return self._context


class Fallback:
    """Default endpoints, to which those of another source are added once `find` returns one. The two may be different
    clusters, so the first connection selects one of them for good."""

    def __init__(self, endpoints: Iterable[str], find: Callable[[], Source | None]) -> None:
        self._default, self._find = ",".join(endpoints), find
        self._found: Source | None = None
        self._has_connected = False

    @property
    def is_fixed(self) -> bool:
        """Whether the default endpoints have been selected, so that nothing is left to follow."""
        return self._has_connected and self._found is None

    def note_connection(self, endpoint: Endpoint) -> None:
        if not self._has_connected and endpoint in parse_endpoints(self._default):
            self._found = None
        self._has_connected = True

    def read(self) -> Mapping[str, str]:
        if self._found is None and not self._has_connected:
            self._found = self._find()
        if self._found is None:
            return {"endpoints": self._default}
        values = self._found.read()
        if self._has_connected:
            return values
        return {**values, "endpoints": f"{values['endpoints']},{self._default}"}


def context_source(path: str, name: str, given: Mapping[str, str]) -> Source | None:
    """Returns the source for a client that uses a context. Returns None if no context supplies the endpoints, or if the
    file cannot be read again, as with a pipe."""
    if not name or "endpoints" in given or not os.path.isfile(path):
        return None
    try:
        return ContextSource(path, name, given)
    except OSError, ValueError:
        return None
