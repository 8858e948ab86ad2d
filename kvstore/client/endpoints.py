"""Parses endpoints and chooses the next one to try. Pure: the caller reports outcomes and the time, and does the I/O.

The client first tries the endpoint that responded most recently, and then the others in order. An endpoint that failed
is tried last until its backoff has expired; the backoff doubles with each failure. No endpoint is ever skipped: if all
have failed, the one whose backoff expires first is tried first.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from kvstore.shared.backoff import delay_s
from kvstore.shared.srv_records import DomainEndpoint

DEFAULT_PORT = 2379
BACKOFF_FIRST_S = 1.0
BACKOFF_LONGEST_S = 30.0
ATTEMPT_SHORTEST_S = 0.5  # the minimum timeout of one attempt, if the RPC has that much time left
NEXT_ENDPOINT_S = 0.25  # the delay before a connection attempt to the next endpoint starts
_SCHEME = r"(?:\s*\w+://|(?!\s*\w+://))"  # optional, but never skipped
_LOGIN = rf"^({_SCHEME})[^/:]*:[^/]*@(?!.*@)"
_PATH_BEFORE_AT = rf"^({_SCHEME}[^/]*/).*@"  # may be the rest of a password with a slash


class Endpoint(NamedTuple):
    """A parsed endpoint.

    `name` is the user's text without a password, for messages and lookups, and `target` is host:port. `secure` says
    whether the scheme requires TLS. It is None without a scheme, in which case the client's settings decide, as in
    etcdctl. `domain` is the name for which the server's certificate must be valid; "" means the host in `target`."""

    name: str
    target: str
    secure: bool | None = None
    domain: str = ""

    @property
    def host(self) -> str:
        """The host name or IP address, without brackets."""
        if self.target.startswith("unix:"):
            return "localhost"
        return self.target.rpartition(":")[0].removeprefix("[").removesuffix("]")

    @property
    def port(self) -> int:
        """The port of a TCP endpoint."""
        return int(self.target.rpartition(":")[2])

    @property
    def server_name(self) -> str:
        """The name for which the server's certificate must be valid."""
        return (self.domain or self.host).removesuffix(".")


class _BackoffState:
    failure_count: int = 0
    backoff_until: float = 0.0


class EndpointChoice:
    """Tracks which endpoints have failed, and orders the endpoints for the next request."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        if not endpoints:
            raise ValueError("at least one endpoint is needed")
        self._endpoints = list(endpoints)
        self._backoff_states = {endpoint: _BackoffState() for endpoint in endpoints}
        self._pinned = self._endpoints[0]

    @property
    def endpoints(self) -> list[Endpoint]:
        return list(self._endpoints)

    @property
    def pinned(self) -> Endpoint:
        """The endpoint that responded most recently, or the first endpoint if none has responded yet."""
        return self._pinned

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Sets the endpoints, of which there must be at least one. Those that remain keep their backoff."""
        states = self._backoff_states
        self._endpoints = list(endpoints)
        self._backoff_states = {endpoint: states.get(endpoint) or _BackoffState() for endpoint in endpoints}
        if self._pinned not in self._backoff_states:
            self._pinned = self._endpoints[0]

    def order(self, now: float) -> list[Endpoint]:
        """Returns all endpoints in the order in which to try them. `now` is the monotonic time in seconds."""
        start = self._endpoints.index(self._pinned)
        rotated = self._endpoints[start:] + self._endpoints[:start]
        # The sort is stable, so the rotated order breaks ties.
        return sorted(rotated, key=lambda endpoint: self._backoff_end(endpoint, now))

    def answered(self, endpoint: Endpoint) -> None:
        """Records that the endpoint served a request, even if it rejected the request as invalid."""
        if (state := self._backoff_states.get(endpoint)) is not None:  # It may have been replaced meanwhile.
            self._pinned = endpoint
            state.failure_count, state.backoff_until = 0, 0.0

    def failed(self, endpoint: Endpoint, now: float) -> None:
        """Records that the endpoint was unreachable or could not serve a request."""
        if (state := self._backoff_states.get(endpoint)) is not None:
            state.backoff_until = now + delay_s(BACKOFF_FIRST_S, BACKOFF_LONGEST_S, state.failure_count)
            state.failure_count += 1

    def _backoff_end(self, endpoint: Endpoint, now: float) -> float:
        end = self._backoff_states[endpoint].backoff_until
        return end if end > now else 0.0


def attempt_timeout_s(left_s: float, *, write: bool, is_last: bool) -> float:
    """Returns how much of an RPC's remaining time an attempt gets. A read keeps half of the time for the other
    endpoints. A write gets all of the time, because it cannot be retried after a timeout."""
    return left_s if write or is_last else min(left_s, max(left_s / 2, ATTEMPT_SHORTEST_S))


def parse_endpoints(text: str | Sequence[str]) -> list[Endpoint]:
    """Parses one or more endpoints, given as a list or separated by commas, and removes duplicates. Each has the form
    host:port, http://host:port or https://host:port. The default port is 2379. Raises ValueError."""
    words: list[str] = []
    for item in (text,) if isinstance(text, str) else text:
        words += (item,) if isinstance(item, DomainEndpoint) else without_passwords(item).split(",")
    try:
        endpoints = [_parse(word) for word in words if word.strip()]
    except ValueError:
        if not any("@" in word for word in words):
            raise
        # A comma or slash in a password makes a part of it look like a port.
        raise ValueError(
            "invalid endpoint (not shown, because it may contain a password): expected [http[s]://]HOST:PORT"
        ) from None
    if not endpoints:
        raise ValueError(f"no endpoint in {text!r}")
    return list(dict.fromkeys(endpoints))


def without_passwords(text: str) -> str:
    """Returns comma-separated endpoints without the USER:PASSWORD@ of their URLs, which the client does not use."""
    return ",".join(
        word
        if "@" not in word or word.strip().lower().startswith(("unix://", "unixs://"))
        else re.sub(_PATH_BEFORE_AT, r"\1***@", re.sub(_LOGIN, r"\1", word))
        for word in text.split(",")
    )


def _parse(word: str) -> Endpoint:
    if isinstance(word, DomainEndpoint):
        return Endpoint(word, word.partition("://")[2], True, word.domain)
    word = word.strip()
    scheme, separator, rest = word.partition("://")
    if not separator:
        scheme, rest = "", word
    scheme = scheme.lower()
    if scheme in ("unix", "unixs"):
        return Endpoint(word, f"unix:{rest}", scheme == "unixs")
    if scheme not in ("", "http", "https"):
        raise ValueError(f"endpoint {word!r}: the scheme {scheme!r} is not http or https")
    host, port = _split_port(rest.split("/", 1)[0])
    if not host:
        raise ValueError(f"endpoint {word!r} has no host")
    if not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f"endpoint {word!r}: {port!r} is not a port")
    return Endpoint(word, f"{host}:{port}", scheme == "https" if scheme else None)


def _split_port(address: str) -> tuple[str, str]:
    """Returns (host, port). An IPv6 address without brackets is treated as a host without a port."""
    if address.startswith("["):
        host, bracket, rest = address.partition("]")
        return host + bracket, rest.removeprefix(":") or str(DEFAULT_PORT)
    if address.count(":") > 1:
        return f"[{address}]", str(DEFAULT_PORT)
    host, colon, port = address.partition(":")
    return host, port if colon else str(DEFAULT_PORT)
