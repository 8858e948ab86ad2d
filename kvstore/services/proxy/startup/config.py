"""The configuration of a ProxyServer."""

import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.services.proxy.service import Options
from kvstore.services.routing.view import DEFAULT_KEEP_S

if TYPE_CHECKING:
    from kvstore.services.certificates.secret import Secret
    from kvstore.services.certificates.worker_process import AuthoritySettings


@dataclass(frozen=True, slots=True)
class Ports:
    """The ports at which the proxy serves one protocol."""

    addresses: Sequence[tuple[str, int]] = ()  # as for listening.listen()
    inherited: Sequence[socket.socket] = ()  # a supervisor's sockets, which replace `addresses`


@dataclass(frozen=True, slots=True)
class HttpsConfig:
    """The settings for serving HTTPS with the certificates in the store."""

    ports: Ports
    secret: Secret
    key_pairs: Sequence[tuple[str, str]] = ()  # the files of supplied certificates and their keys
    authority: AuthoritySettings | None = None


@dataclass(frozen=True, slots=True)
class ProxyConfig:
    """The validated flags of `kvctl route builtin`."""

    ports: Ports
    https: HttpsConfig | None = None
    key_pair: tuple[str, str] | None = None  # without `https`, `ports` serve TLS with these files
    status_ports: Ports | None = None
    only_service: str = ""  # receives every request, regardless of routes
    options: Options = field(default_factory=Options)
    state_dir: Path | None = None
    keep_empty_s: float = DEFAULT_KEEP_S
    stop_delay_s: float = 0.0  # see ProxyServer.delay_stop()
    stop_timeout_s: float = 10.0
    max_header_bytes: int = 16 * 1024
    max_memory_bytes: int = 1 << 30  # for all connections together
    takes_over: bool = False  # whether to share the ports with a running proxy, in order to replace it
    offers_http2: bool = True  # on the ports that serve TLS
