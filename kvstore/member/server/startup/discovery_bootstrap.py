"""--discovery and --discovery-endpoints: the members of a new cluster find one another at a discovery service.

The operator stores the cluster's size (N) under a unique token. Each member registers under that token and waits for N
registrations. The first N members to register form the cluster, and later members are rejected.
"""

import asyncio
import contextlib
import json
from dataclasses import dataclass, replace
from typing import Any

lazy import aiohttp

from kvstore import log
from kvstore.client import Client, ClientError, Tls
from kvstore.member.settings import initial_cluster
from kvstore.member.settings.config import Config, ConfigError
from kvstore.member.settings.discovery import DiscoverySettings
from kvstore.shared.backoff import Backoff
lazy from kvstore.transport.tls.verification import https_context

PREFIX = "/_etcd/registry"  # the prefix of the v3 protocol's keys
RETRY_S = (1.0, 30.0)  # the initial and maximum backoff for a service that does not respond
WAIT_S = 60.0  # a watch is restarted this often, because a proxy or firewall may drop an idle connection


@dataclass(frozen=True)
class Registration:
    member: str  # the member's ID, in hexadecimal
    peers: str  # NAME=PEER_URL,NAME=PEER_URL


async def discover_members(config: Config, settings: DiscoverySettings) -> Config:
    """Returns the configuration with the initial cluster from the discovery service. Waits until all members are
    registered. Raises ConfigError."""
    urls = [str(url) for url in config.initial_advertise_peer_urls]
    own_registration = Registration(
        f"{initial_cluster.member_id(urls, config.initial_cluster_token):x}",
        ",".join(f"{config.name}={url}" for url in urls),
    )
    registry: Registry = HttpRegistry(settings) if settings.url else KeyRegistry(settings)
    try:
        return replace(config, initial_cluster_text=await _join(registry, own_registration))
    finally:
        await registry.close()


async def _join(registry: Registry, own_registration: Registration) -> str:
    backoff, is_registered, logged_count = Backoff(*RETRY_S), False, -1
    while True:
        try:
            size = _parse_size(await registry.size(), registry)
            registrations_so_far = await registry.registrations()
            if own_registration.member not in [entry.member for entry in registrations_so_far[:size]]:
                if len(registrations_so_far) >= size:
                    raise ConfigError(
                        f"discovery: cluster is full: {size} members are registered already. "
                        "To add this one, use `kvctl member add` and --initial-cluster-state=existing"
                    )
                if not is_registered:
                    await registry.register(own_registration)
                    is_registered = True
                    continue
            if len(registrations_so_far) >= size:
                log.info(
                    "found the members at the discovery service",
                    members=[entry.peers for entry in registrations_so_far],
                )
                return ",".join(entry.peers for entry in registrations_so_far[:size])
            if logged_count != len(registrations_so_far):
                logged_count = len(registrations_so_far)
                log.info("waiting for the other members to register", registered=logged_count, size=size)
            await registry.wait()
            backoff.reset()
        except ConfigError:
            raise
        except registry.errors as error:
            text = str(error) or "the request timed out"
            pause_s = backoff.next_s()
            log.warn("the discovery service is not responding", error=text, retry_in_s=round(pause_s, 1))
            await asyncio.sleep(pause_s)


def _parse_size(text: str | None, registry: Registry) -> int:
    if text is None:
        raise ConfigError(f"discovery: size key not found. Create it first: {registry.how_to_create}")
    if not text.strip().isdigit() or int(text) == 0:
        raise ConfigError(f"discovery: size key is bad: {text!r} is not a number of members")
    return int(text)


class KeyRegistry:
    """Accesses a token's registrations with etcd's v3 discovery protocol, as keys in an etcd or kvstore cluster."""

    errors: tuple[type[Exception], ...] = (ClientError,)
    """The exceptions that methods raise if the service is unreachable or fails. The caller retries after them."""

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
            tls=tls if any(url.startswith("https") for url in settings.endpoints) else None,
            user=settings.user,
            password=settings.password,
        )
        self._revision = 0

    async def size(self) -> str | None:
        kvs = (await self._client.get(f"{self._root}/_config/size")).kvs
        return kvs[0].value.decode(errors="replace") if kvs else None

    async def register(self, own_registration: Registration) -> None:
        await self._client.put(f"{self._root}/members/{own_registration.member}", own_registration.peers)

    async def registrations(self) -> list[Registration]:
        """Returns the registrations, oldest first."""
        result = await self._client.get(f"{self._root}/members/", prefix=True)
        self._revision = result.revision
        in_order = sorted(result.kvs, key=lambda kv: kv.create_revision)
        return [
            Registration(kv.key.decode().rpartition("/")[2], kv.value.decode().strip()) for kv in in_order
        ]

    async def wait(self) -> None:
        """Returns after the next registration since registrations() was called, or after WAIT_S."""
        new_registrations = self._client.watch(
            f"{self._root}/members/", prefix=True, start_revision=self._revision + 1
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S), new_registrations as watch:
                async for _ in watch:
                    return

    async def close(self) -> None:
        await self._client.close()


class HttpRegistry:
    """Accesses a token's registrations with etcd's v2 discovery protocol, as served by etcd 3.5 with --enable-v2."""

    def __init__(self, settings: DiscoverySettings) -> None:
        self._url, self._proxy, self._index = settings.url, settings.proxy or None, 0
        self.how_to_create = f"curl -X PUT {settings.url}/_config/size -d value=NUMBER_OF_MEMBERS"
        self.errors: tuple[type[Exception], ...] = (aiohttp.ClientError, TimeoutError, ValueError)
        self._request_timeout = aiohttp.ClientTimeout(settings.request_timeout_s)
        self._wait_timeout = aiohttp.ClientTimeout(WAIT_S)
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=https_context()))

    async def size(self) -> str | None:
        body = await self._call("GET", "/_config/size")
        return str(body["node"]["value"]) if body else None

    async def register(self, own_registration: Registration) -> None:
        await self._call("PUT", f"/{own_registration.member}", data={"value": own_registration.peers})

    async def registrations(self) -> list[Registration]:
        body = await self._call("GET", "")
        nodes = [node for node in (body or {"node": {}})["node"].get("nodes", []) if not node.get("dir")]
        nodes.sort(key=lambda node: node["createdIndex"])
        return [Registration(node["key"].rpartition("/")[2], node["value"]) for node in nodes]

    async def wait(self) -> None:
        query = f"?wait=true&recursive=true&waitIndex={self._index + 1}"
        waiting = self._session.get(self._url + query, proxy=self._proxy, timeout=self._wait_timeout)
        with contextlib.suppress(TimeoutError):
            async with waiting as response:
                await response.read()

    async def _call(
        self, method: str, path: str, data: dict[str, str] | None = None
    ) -> dict[str, Any] | None:
        """Returns the JSON body of the response, or None if the key does not exist."""
        async with self._session.request(
            method, self._url + path, data=data, proxy=self._proxy, timeout=self._request_timeout
        ) as response:
            self._index = int(response.headers.get("X-Etcd-Index", self._index))
            if response.status == 404:
                return None
            response.raise_for_status()
            body: dict[str, Any] = json.loads(await response.read())
            return body

    async def close(self) -> None:
        await self._session.close()


Registry = KeyRegistry | HttpRegistry
