"""Updates the upstreams of one reverse_proxy in a running Caddy, through its admin API.

The reverse_proxy is a handler with an "@id". If the handler has "dynamic_upstreams", Caddy looks the upstreams up in
DNS, and caddy_lookups.py answers the queries. Otherwise the handler's "upstreams" list is updated:

    new set ─► GET /id/NAME ─► same addresses? ─ yes ─► nothing to do
                                  │ no
                                  ▼
                PATCH, or POST if there is no list ─► Caddy applies it: requests continue, websockets are closed

The list is compared with the instances whenever they change. It is also compared every `interval_s` seconds, because a
restarted or reloaded Caddy reverts to its configuration file. While Caddy is unreachable, retries back off. Other
settings of an upstream, such as max_requests, are kept.

Caddy's ETags, which detect concurrent changes, are not used: no other client changes this list, and a PATCH of the list
leaves the rest of the configuration alone. Besides, aiohttp cannot read the ETags, which Caddy sends in a trailer.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence, Set
from typing import TYPE_CHECKING, Any

import aiohttp

from kvstore.services.routing.directory import Directory
from kvstore.services.routing.proxy_updater import ProxyError, ProxyUpdater
from kvstore.services.routing.setting_warnings import NO_ROUTE_OPTIONS, Setting
from kvstore.shared.instance import Instance
from kvstore.transport.tls.verification import https_context

if TYPE_CHECKING:
    from kvstore.services.routing.caddy_lookups import CaddyLookups

REQUEST_TIMEOUT_S = 10.0
MAX_LOGGED_CHARACTERS = 300  # limit for a response quoted in the log
UNIX = "unix://"

log = logging.getLogger(__name__)


def updated_upstreams(current: Sequence[Any], instances: Sequence[Instance]) -> list[Any]:
    """Returns the desired "upstreams" list. Remaining upstreams keep their position and their other settings. Caddy has
    no weights, but instances with weight 0 are left out."""
    addresses = {instance.address for instance in instances if instance.is_ready and instance.weight}
    kept_upstreams = []
    for upstream in current:
        dial = upstream.get("dial") if isinstance(upstream, dict) else None
        if dial in addresses:
            kept_upstreams.append(upstream)
            addresses.discard(dial)
    return kept_upstreams + [{"dial": dial} for dial in sorted(addresses)]


class CaddyUpdater(ProxyUpdater):
    """Keeps one reverse_proxy handler of a running Caddy in sync with a service's instances."""

    retry_max_s = 1.0
    unlogged_failures = 1  # the admin API is unavailable while Caddy applies a change
    recovery_message = "Caddy can be updated again"

    def __init__(self, service: str, admin: str, name: str, *, interval: float = 0.25) -> None:
        """`admin` is http://HOST:PORT or unix:///PATH, `name` is the "@id" of a reverse_proxy handler, and `interval`
        is in seconds."""
        super().__init__(interval)
        self._service = service
        self._admin = admin
        base = "http://localhost" if admin.startswith(UNIX) else admin.rstrip("/")
        self._url = f"{base}/id/{name}"
        self._lookups: CaddyLookups | None = None  # set once Caddy has "dynamic_upstreams"

    def update(self, directory: Directory, changed: Set[str]) -> None:
        if self._lookups is not None:
            self._lookups.update(directory.instances)
        super().update(directory, changed)

    async def run(self) -> None:
        is_unix = self._admin.startswith(UNIX)
        path = self._admin.removeprefix(UNIX)
        connector = aiohttp.UnixConnector(path) if is_unix else aiohttp.TCPConnector(ssl=https_context())
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
        headers = {"Host": ""} if is_unix else {}  # the only Host that Caddy accepts on a Unix socket
        async with aiohttp.ClientSession(
            connector=connector, timeout=timeout, headers=headers
        ) as self._session:
            try:
                await super().run()
            finally:
                if self._lookups is not None:
                    await self._lookups.stop()

    async def converge(self, directory: Directory) -> float:
        handler = await self._request("GET", self._url)
        if not isinstance(handler, dict) or handler.get("handler") != "reverse_proxy":
            raise ProxyError(f"{self._url}: {str(handler)[:MAX_LOGGED_CHARACTERS]!r} is not a reverse_proxy")
        if handler.get("dynamic_upstreams"):
            # Caddy decides when to look up the instances, so settled() cannot report that Caddy is up to date.
            await self._serve_lookups(handler["dynamic_upstreams"], directory)
        else:
            await self._update_list(handler.get("upstreams"), directory.instances)
            self.settled()
        self.warnings.limitations = _limitations(handler)
        self.warnings.update(directory)
        self.reset_warnings()
        return self.interval_s

    async def _serve_lookups(self, source: dict[str, Any], directory: Directory) -> None:
        from kvstore.services.routing.caddy_lookups import CaddyLookups, UnsupportedLookup

        if self._lookups is None:
            self._lookups = CaddyLookups(self._service)
            self._lookups.update(directory.instances)
        try:
            await self._lookups.listen(source)
        except UnsupportedLookup as error:
            raise ProxyError(str(error)) from None

    async def _update_list(self, current: list[Any] | None, instances: Sequence[Instance]) -> None:
        desired_upstreams = updated_upstreams(current or [], instances)
        if current is None or desired_upstreams != current:
            method = "POST" if current is None else "PATCH"
            await self._request(method, f"{self._url}/upstreams", desired_upstreams)
            log.info(
                "Caddy: %s",
                " ".join(str(upstream["dial"]) for upstream in desired_upstreams) or "no upstreams",
            )

    async def _request(self, method: str, url: str, body: Any = None) -> Any:
        """Returns the parsed response to a GET, and None for other methods. Raises ProxyError."""
        try:
            keywords = {} if method == "GET" else {"json": body}
            async with self._session.request(method, url, **keywords) as response:
                text = await response.text()
        except (aiohttp.ClientError, TimeoutError, OSError, UnicodeError) as error:
            reason = str(error) or f"no response within {REQUEST_TIMEOUT_S:g} s"
            raise ProxyError(f"Caddy at {self._admin} cannot be reached: {reason}") from None
        if response.status != 200:
            raise ProxyError(f"Caddy refused {method} {url}: {_reason(text)}")
        if method != "GET":
            return None
        try:
            return json.loads(text)
        except ValueError:
            raise ProxyError(f"{url}: the response is not JSON; is it Caddy's admin address?") from None


def _limitations(handler: dict[str, Any]) -> dict[Setting, str]:
    """Returns the settings of instances that a reverse_proxy handler ignores."""
    limitations = dict(NO_ROUTE_OPTIONS)
    if not handler.get("dynamic_upstreams"):
        limitations[Setting.WEIGHTS] = 'Caddy\'s "upstreams" have no weights; use "dynamic_upstreams"'
    if not handler.get("transport"):
        reason = 'Caddy uses plain HTTP/1.1, because the reverse_proxy has no "transport"'
        limitations |= {Setting.TLS: reason, Setting.HTTP2: reason}
    return limitations


def _reason(text: str) -> str:
    """Returns the error message from Caddy's response body."""
    try:
        reason = str(json.loads(text)["error"])
    except (ValueError, TypeError, KeyError):
        reason = text.strip()
    if "unknown object ID" in reason:
        reason += '; the reverse_proxy handler needs this name as its "@id"'
    return reason[:MAX_LOGGED_CHARACTERS]
