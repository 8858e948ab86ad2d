"""--discovery and --discovery-endpoints: the members of a new cluster find one another at a discovery service.

Whoever sets up the cluster stores its size under a token of its own. Each member registers there, and waits until as
many have. The first ones found the cluster, in the order of their registration; a member that comes later is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from dataclasses import dataclass, replace
from typing import Any

from kvstore import log
from kvstore.client import Client, ClientError, Tls
from kvstore.member.settings import initial_cluster
from kvstore.member.settings.config import Config, ConfigError
from kvstore.member.settings.discovery import DiscoverySettings
from kvstore.shared.backoff import Backoff

PREFIX = "/_etcd/registry"  # of the v3 protocol's keys
RETRY_S = (1.0, 30.0)  # first and longest pause before a service that does not answer is asked again
WAIT_S = 60.0  # a wait for others is renewed so often, since what is between may drop a silent connection


@dataclass(frozen=True)
class Registration:
    member: str  # the member's ID, in hexadecimal
    peers: str  # NAME=PEER_URL,NAME=PEER_URL


async def discover_members(config: Config, settings: DiscoverySettings) -> Config:
    """Returns the configuration with the initial cluster from the discovery service. Waits until all members are
    registered. Raises ConfigError."""
    urls = [str(url) for url in config.initial_advertise_peer_urls]
    own = Registration(
        f"{initial_cluster.member_id(urls, config.initial_cluster_token):x}",
        ",".join(f"{config.name}={url}" for url in urls),
    )
    registry: Registry = HttpRegistry(settings) if settings.url else KeyRegistry(settings)
    try:
        return replace(config, initial_cluster_text=await _join(registry, own))
    finally:
        await registry.close()


async def _join(registry: Registry, own: Registration) -> str:
    backoff, is_registered, told = Backoff(*RETRY_S), False, -1
    while True:
        try:
            size = _parse_size(await registry.size(), registry)
            known = await registry.registrations()
            if own.member not in [each.member for each in known[:size]]:
                if len(known) >= size:
                    raise ConfigError(
                        f"discovery: cluster is full: {size} members are registered already. "
                        "To add this one, use `kvctl member add` and --initial-cluster-state=existing"
                    )
                if not is_registered:
                    await registry.register(own)
                    is_registered = True
                    continue
            if len(known) >= size:
                log.info("found the members at the discovery service", members=[each.peers for each in known])
                return ",".join(each.peers for each in known[:size])
            if told != len(known):
                told = len(known)
                log.info("waiting for the other members to register", registered=told, size=size)
            await registry.wait()
            backoff.reset()
        except ConfigError:
            raise
        except registry.errors as error:
            text = str(error) or "no answer in time"
            pause_s = backoff.next_s()
            log.warn("the discovery service does not answer", error=text, retry_in_s=round(pause_s, 1))
            await asyncio.sleep(pause_s)


def _parse_size(text: str | None, registry: Registry) -> int:
    if text is None:
        raise ConfigError(f"discovery: size key not found. Create it first: {registry.how_to_create}")
    if not text.strip().isdigit() or int(text) == 0:
        raise ConfigError(f"discovery: size key is bad: {text!r} is not a number of members")
    return int(text)


class KeyRegistry:
    """A token at a discovery service. etcd's v3 protocol: keys in a running etcd or kvstore."""

    errors: tuple[type[Exception], ...] = (ClientError,)
    """Raised by every method if the service cannot be reached, or has an error of its own. It is asked again."""

    def __init__(self, settings: DiscoverySettings) -> None:
        self._root = f"{PREFIX}/{settings.token}"
        endpoints = ",".join(settings.endpoints)
        self.how_to_create = f"kvctl --endpoints={endpoints} put {self._root}/_config/size NUMBER_OF_MEMBERS"
        tls = Tls(settings.cacert, settings.cert, settings.key, settings.insecure_skip_tls_verify)
        self._client = Client(
            settings.endpoints,
            timeout_s=settings.request_timeout_s,
            dial_timeout_s=settings.dial_timeout_s,
            keepalive_s=settings.keepalive_time_s,
            keepalive_timeout_s=settings.keepalive_timeout_s,
            tls=tls if any(each.startswith("https") for each in settings.endpoints) else None,
            user=settings.user,
            password=settings.password,
        )
        self._revision = 0

    async def size(self) -> str | None:
        found = (await self._client.get(f"{self._root}/_config/size")).kvs
        return found[0].value.decode(errors="replace") if found else None

    async def register(self, own: Registration) -> None:
        await self._client.put(f"{self._root}/members/{own.member}", own.peers)

    async def registrations(self) -> list[Registration]:
        """Returns them in the order in which they came."""
        found = await self._client.get(f"{self._root}/members/", prefix=True)
        self._revision = found.revision
        in_order = sorted(found.kvs, key=lambda each: each.create_revision)
        return [
            Registration(each.key.decode().rpartition("/")[2], each.value.decode().strip())
            for each in in_order
        ]

    async def wait(self) -> None:
        """Returns after the next registration since registrations() was called, or after WAIT_S."""
        registered = self._client.watch(
            f"{self._root}/members/", prefix=True, start_revision=self._revision + 1
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S), registered as watch:
                async for _ in watch:
                    return

    async def close(self) -> None:
        await self._client.close()


class HttpRegistry:
    """The same with etcd's v2 protocol: a directory of the v2 API, at a service such as etcd 3.5 with --enable-v2."""

    def __init__(self, settings: DiscoverySettings) -> None:
        import aiohttp

        from kvstore.transport.tls.verification import https_context

        self._url, self._proxy, self._index = settings.url, settings.proxy or None, 0
        self.how_to_create = f"curl -X PUT {settings.url}/_config/size -d value=NUMBER_OF_MEMBERS"
        self.errors: tuple[type[Exception], ...] = (aiohttp.ClientError, TimeoutError, ValueError)
        self._request_timeout = aiohttp.ClientTimeout(settings.request_timeout_s)
        self._wait_timeout = aiohttp.ClientTimeout(WAIT_S)
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=https_context()))

    async def size(self) -> str | None:
        found = await self._call("GET", "/_config/size")
        return str(found["node"]["value"]) if found else None

    async def register(self, own: Registration) -> None:
        await self._call("PUT", f"/{own.member}", data={"value": own.peers})

    async def registrations(self) -> list[Registration]:
        found = await self._call("GET", "")
        nodes = [each for each in (found or {"node": {}})["node"].get("nodes", []) if not each.get("dir")]
        nodes.sort(key=lambda each: each["createdIndex"])
        return [Registration(each["key"].rpartition("/")[2], each["value"]) for each in nodes]

    async def wait(self) -> None:
        query = f"?wait=true&recursive=true&waitIndex={self._index + 1}"
        waiting = self._session.get(self._url + query, proxy=self._proxy, timeout=self._wait_timeout)
        with contextlib.suppress(TimeoutError):
            async with waiting as answer:
                await answer.read()

    async def _call(
        self, method: str, path: str, data: dict[str, str] | None = None
    ) -> dict[str, Any] | None:
        """Returns the answer, or None if there is no such key."""
        async with self._session.request(
            method, self._url + path, data=data, proxy=self._proxy, timeout=self._request_timeout
        ) as answer:
            self._index = int(answer.headers.get("X-Etcd-Index", self._index))
            if answer.status == 404:
                return None
            answer.raise_for_status()
            found: dict[str, Any] = json.loads(await answer.read())
            return found

    async def close(self) -> None:
        await self._session.close()


Registry = KeyRegistry | HttpRegistry
