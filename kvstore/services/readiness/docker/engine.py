"""Follows a Docker or Podman engine: reads its events, and lists its containers at first and after each silence.

Invariant: a slow engine is no evidence against a running container. Events are applied while a list or an inspection is
late, and the engine is lost only if it fails a request or its event stream does not work. Even then the containers stay
announced, because they can run without the engine. Containers decides on the exceptions.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from typing import Any, NoReturn
from urllib.parse import urlsplit

from kvstore.client.threads.cancellation import spawn, stop
from kvstore.services.readiness.docker.api import Api, EngineError, connect
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.description import Container, network_container
from kvstore.services.readiness.docker.event_stream import EventStream
from kvstore.services.readiness.docker.labels import is_labeled, service_prefixes
from kvstore.services.readiness.docker.veth import find_interface
from kvstore.services.readiness.own_address import is_own_address, resolve
from kvstore.shared.backoff import Backoff
from kvstore.shared.system.address_guard import has_interface

RETRY_S, MAX_RETRY_S = 0.1, 2.0
LOG_INTERVAL_S = 30.0  # between log lines about the same failure
STABLE_S = 5.0  # a connection that lasted this long resets the retry backoff
MAX_INSPECTIONS = 8  # the maximum number of concurrent container inspections
REQUEST_TIMEOUT_S = 10.0
LATE_WAITS = 6  # A late list is requested again after this many timeouts, in case its connection is dead.
FIRST_LIST_S = 2.0  # how long the containers of the first list wait for a slow inspection
POLL_S = 0.5  # between requests for the HEALTHCHECK results that cause no event
PROBE_POLL_S = 2.0  # how long a container is polled after Podman has reported a probe
POLL_TIMEOUT_S = 2.0  # how long a slow response may delay the next poll of the other containers
SILENCE_S = 25.0  # shorter than the idle timeouts of usual proxies and firewalls
_EXPECTED_ERRORS = (EngineError, OSError, TimeoutError, ValueError)
_REMEDIES = {
    "Docker": "check that Docker is running and that this user may use its socket",
    "Podman": "run `systemctl enable --now podman.socket`, with --user if Podman is rootless",
}
_MOUNT_REMEDY = "if the socket is mounted into this container, restart the container"
_BUSY_PODMAN_REMEDY = (
    "wait for the command that blocks `podman ps`, such as `podman export`, or stop that command"
)

log = logging.getLogger(__name__)


class Engine:
    """run() keeps `containers` up to date until it is canceled, and calls changed() when the containers may have
    changed."""

    def __init__(
        self, url: str, containers: Containers, changed: Callable[[], None], *, silence_s: float = SILENCE_S
    ) -> None:
        """`url` has the format of DOCKER_HOST. If it is empty, DOCKER_HOST or the local engine is used."""
        self._url = url
        self._containers = containers
        self._changed = changed
        self._events = EventStream(silence_s)
        self._inspections = asyncio.Semaphore(MAX_INSPECTIONS)
        self._networks_lock = asyncio.Lock()  # so that an older response never replaces a newer one
        self._logged_count: int | None = None  # the number of labelled containers that was last logged
        self.problem = ""  # why the engine cannot be watched now, with the remedy
        self.listed = asyncio.Event()  # set once the first list has been inspected, or after FIRST_LIST_S
        self._inspecting: dict[str, asyncio.Task[None]] = {}  # by container ID
        self._exited_ids: set[str] = set()  # the containers of the last list that had exited
        self._interfaces: dict[str, str] = {}  # the veth interfaces found so far, by Docker's endpoint ID
        # The containers with events since the pending list was requested.
        self._newer_than_list: set[str] | None = None
        # The containers whose network has changed since their inspection.
        self._readdressed_ids: set[str] = set()
        self._poll_until: dict[str, float] = {}  # monotonic times, by container ID

    @property
    def _name(self) -> str:
        """The engine's product name. The URL is the only clue until the engine has responded."""
        url = self._url or os.environ.get("DOCKER_HOST", "")
        return "Podman" if self._containers.site.is_podman or url.endswith("podman.sock") else "Docker"

    @property
    def is_inspecting(self) -> bool:
        """Whether a container that may be running awaits its inspection."""
        return not self._exited_ids.issuperset(self._inspecting)

    async def run(self) -> None:
        clock = asyncio.get_running_loop().time
        backoff, logged_at = Backoff(RETRY_S, MAX_RETRY_S), -LOG_INTERVAL_S
        while True:
            started_at = clock()
            try:
                async with connect(self._url) as docker:
                    await self._follow(docker)
            except* Exception as caught:  # containers stay announced whatever the engine sends
                problem = _first_error_message(caught)
                is_busy_podman = self._name == "Podman" and caught.subgroup(TimeoutError) is not None
            remedy = (
                _BUSY_PODMAN_REMEDY if is_busy_podman else f"{_REMEDIES[self._name]}, and {_MOUNT_REMEDY}"
            )
            self.problem = f"cannot watch the {self._name} engine ({problem}); {remedy}"
            self._containers.lose_engine()
            self._containers.remove_unplugged(has_interface)
            self._changed()
            if clock() - started_at >= STABLE_S:
                backoff.reset()
                logged_at = -LOG_INTERVAL_S
            if clock() - logged_at >= LOG_INTERVAL_S:
                logged_at = clock()
                log.warning("cannot watch the %s engine: %s; trying again", self._name, problem)
            await asyncio.sleep(backoff.next_s())

    async def _follow(self, docker: Api) -> None:
        """Applies events until the engine is lost, and raises the reason. Events are requested from a time before the
        containers are listed, so that none is missed."""
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            await docker.negotiate()
            self._containers.site.is_podman = docker.is_podman
            info = await docker.get("/info")
        self._events.since = _system_time(info)
        if not self.listed.is_set():
            await self._locate(docker, info)
        try:
            async with asyncio.TaskGroup() as inspecting:
                inspecting.create_task(self._keep_listing(docker, inspecting))
                inspecting.create_task(self._keep_polling(docker, inspecting))
                await self._events.run(docker, lambda event: self._apply(event, docker, inspecting))
        finally:
            self._inspecting.clear()  # The next list repeats the inspections.
            self._readdressed_ids.clear()

    def _apply(self, event: dict[str, Any], docker: Api, inspecting: asyncio.TaskGroup) -> None:
        is_network_event = event.get("Type") == "network"
        if is_network_event and event.get("Action") in ("create", "destroy"):
            inspecting.create_task(self._read_networks(docker))
        if docker.is_podman and event.get("Action") in ("health_status", "exec_died"):
            # Podman 4.3 sends these events when a probe begins and ends, and records the result after both.
            self._poll_until[event["Actor"]["ID"]] = time.monotonic() + PROBE_POLL_S
        container_id = self._containers.apply_event(event)
        for affected_id in filter(None, [container_id, *self._containers.sharing_network(event)]):
            if is_network_event or affected_id != container_id:
                self._readdressed_ids.add(affected_id)
            if self._newer_than_list is not None:
                self._newer_than_list.add(affected_id)
            self._start_inspection(docker, affected_id, inspecting)
        if not str(event.get("Action")).startswith("exec_"):  # Every probe causes three such events.
            self._changed()

    async def _keep_polling(self, docker: Api, inspecting: asyncio.TaskGroup) -> None:
        """Inspects the containers whose HEALTHCHECK has a new verdict that no event reports. The event exec_die cannot
        replace polling, because Docker sends that event before it records the result."""

        async def poll(container: Container) -> None:
            with contextlib.suppress(*_EXPECTED_ERRORS):  # The next poll tries again.
                async with self._inspections, asyncio.timeout(POLL_TIMEOUT_S):
                    document = await _describe(docker, container.id)
                if document and container.has_new_result(document):
                    self._start_inspection(docker, container.id, inspecting)

        while True:
            await asyncio.sleep(POLL_S)
            probed, now = self._poll_until, time.monotonic()
            self._poll_until = {key: until for key, until in probed.items() if until > now}
            async with asyncio.TaskGroup() as polls:
                for container in self._containers.running():
                    if container.needs_polling or container.id in probed:
                        polls.create_task(poll(container))

    async def _locate(self, docker: Api, info: Mapping[str, Any]) -> None:
        """Finds out where the announcer runs: on the engine's host, in one of its containers, or on another machine."""
        site = self._containers.site
        if not site.is_managed:
            site.name = info.get("Name") or site.name
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            running = await docker.get("/containers/json")
        site.is_announcer_in_container = any(
            is_own_address(ip) for container in running for ip in _addresses(container)
        )
        url = urlsplit(self._url or os.environ.get("DOCKER_HOST", ""))
        if url.scheme in ("tcp", "http", "https", "ssh") and (host := url.hostname):
            is_here = any(map(is_own_address, await resolve(host)))
            site.remote_host = "" if is_here else f"[{host}]" if ":" in host else host
        is_own_host = not site.host or any(map(is_own_address, await resolve(site.host.strip("[]"))))
        site.is_local = is_own_host and not site.remote_host and not site.is_announcer_in_container
        site.is_rootless = bool(info.get("Rootless")) or "name=rootless" in (
            info.get("SecurityOptions") or ()
        )

    async def _get_patiently(self, docker: Api, path: str, **query: str) -> Any:
        """Returns a response however late it is, as long as events keep the known containers up to date."""
        while True:
            request = spawn(docker.get(path, **query))
            try:
                for _ in range(LATE_WAITS):
                    await asyncio.wait((request,), timeout=REQUEST_TIMEOUT_S)
                    if request.done():
                        return request.result()
                    if not (self._events.is_working and self.listed.is_set()):
                        raise TimeoutError
            finally:
                await stop(request)
            log.warning(
                "the %s engine does not respond to GET %s; still following its events", self._name, path
            )

    async def _read_networks(self, docker: Api) -> None:
        async with self._networks_lock:
            self._containers.site.set_networks(
                await _optional(self._get_patiently(docker, "/networks")) or ()
            )
        self._changed()

    async def _keep_listing(self, docker: Api, inspecting: asyncio.TaskGroup) -> NoReturn:
        self._events.renewed.clear()
        await self._list(docker, inspecting)
        while True:
            await self._events.renewed.wait()
            self._events.renewed.clear()
            since = self._events.since
            info = await self._get_patiently(docker, "/info")
            await self._list(docker, inspecting)
            if self._events.since == since:  # The engine's clock may have been set back since the last event.
                self._events.since = _system_time(info)

    async def _list(self, docker: Api, inspecting: asyncio.TaskGroup) -> None:
        await self._read_networks(docker)
        newer_ids: set[str] = set()
        self._newer_than_list = newer_ids
        # The engine cannot filter by the prefix of a label.
        listed = list(filter(_may_be_labeled, await self._get_patiently(docker, "/containers/json", all="1")))
        self._newer_than_list = None
        ids = [container["Id"] for container in listed if not _has_exited(container)]
        self._exited_ids = {container["Id"] for container in listed if _has_exited(container)}
        unchanged_ids = set(filter(self._containers.has_exited, self._exited_ids))
        self._containers.remove_all_but([*ids, *unchanged_ids, *newer_ids])
        self.problem = ""
        if len(ids) != self._logged_count:
            self._logged_count = len(ids)
            log.info("the %s engine runs %d labelled containers", self._name, len(ids))
        inspections = [self._start_inspection(docker, container_id, inspecting) for container_id in ids]
        inspecting.create_task(self._finish_list(inspections))
        for container_id in self._exited_ids - unchanged_ids:
            self._start_inspection(docker, container_id, inspecting)
        self._changed()

    async def _finish_list(self, inspections: list[asyncio.Task[None]]) -> None:
        if inspections:
            await asyncio.wait(inspections, timeout=FIRST_LIST_S)
        if not any(inspection.cancelled() for inspection in inspections):
            self.listed.set()

    def _start_inspection(
        self, docker: Api, container_id: str, group: asyncio.TaskGroup
    ) -> asyncio.Task[None]:
        """Returns the task that inspects the container. A running task notices new events by their version."""
        if container_id not in self._inspecting:
            self._inspecting[container_id] = group.create_task(self._keep_inspecting(docker, container_id))
        return self._inspecting[container_id]

    async def _keep_inspecting(self, docker: Api, container_id: str) -> None:
        """Inspects a container until that succeeds. A failure affects no other container."""
        backoff, is_applied = Backoff(RETRY_S, MAX_RETRY_S), False
        while not is_applied:
            try:
                async with self._inspections, asyncio.timeout(REQUEST_TIMEOUT_S):
                    is_applied = await self._inspect(docker, container_id)
            except Exception as error:
                if not (isinstance(error, TimeoutError) and self._events_confirm(container_id)):
                    self._containers.fail_inspection(container_id, _first_error_message(error))
                    self._containers.remove_unplugged(has_interface)
                    self._changed()
                await asyncio.sleep(backoff.next_s())
        del self._inspecting[container_id]
        self._readdressed_ids.discard(container_id)
        self._changed()

    def _events_confirm(self, container_id: str) -> bool:
        """Returns whether the events show that a container still runs at the address of its last description."""
        is_running = any(container.id == container_id for container in self._containers.running())
        return is_running and self._events.is_working and container_id not in self._readdressed_ids

    async def _inspect(self, docker: Api, container_id: str) -> bool:
        """Applies the container's description. Returns False if the container has changed meanwhile."""
        version = self._containers.version(container_id)
        network = document = await _describe(docker, container_id)
        while network is not None and (other := network_container(network)):
            network = await _describe(docker, other)
        image_id = (document or {}).get("Image")
        image = await _optional(docker.get(f"/images/{image_id}/json")) if image_id else None
        interfaces: dict[str, str] | None = {}
        if document and network and service_prefixes((document.get("Config") or {}).get("Labels") or {}):
            interfaces = await self._find_interfaces(docker, network)
        return interfaces is not None and self._containers.apply_description(
            container_id, document, version, network, image, interfaces
        )

    async def _find_interfaces(self, docker: Api, document: Mapping[str, Any]) -> dict[str, str] | None:
        """Returns a container's veth interfaces by network, or None if its networks have changed meanwhile."""
        site, endpoints, found = self._containers.site, _endpoints(document), {}
        if not site.is_local or site.is_rootless:
            return {}  # A bridge with the same name would belong to another engine.
        if site.is_podman:
            return {}  # Podman reuses the names of its interfaces.
        async with self._networks_lock:  # The container's network may be new.
            bridges = site.bridges
        for name, (endpoint_id, ip, mac) in endpoints.items():
            is_unknown = name in bridges and endpoint_id not in self._interfaces
            if is_unknown and (interface := await find_interface(bridges[name], ip, mac)):
                found[endpoint_id] = interface
        if found:
            # Docker reuses MAC addresses too. The interface is this container's only if the container had the address
            # both before and after the search.
            if _endpoints(await _describe(docker, document["Id"]) or {}) != endpoints:
                return None
            self._interfaces = {
                key: name for key, name in self._interfaces.items() if has_interface(name)
            } | found
        return {
            name: self._interfaces[key] for name, (key, _, _) in endpoints.items() if key in self._interfaces
        }


def _system_time(info: Mapping[str, Any]) -> float:
    return datetime.fromisoformat(info["SystemTime"]).timestamp()


def _endpoints(document: Mapping[str, Any]) -> dict[str, tuple[str, str, str]]:
    """Returns the endpoint ID, IP address and MAC address of a container in each network. The ID is never reused."""
    networks = (document.get("NetworkSettings") or {}).get("Networks") or {}
    endpoints = {
        name: (
            fields.get("EndpointID"),
            fields.get("IPAddress") or fields.get("GlobalIPv6Address"),
            fields.get("MacAddress"),
        )
        for name, fields in networks.items()
    }
    return {name: endpoint for name, endpoint in endpoints.items() if all(endpoint)}


async def _describe(docker: Api, container_id: str) -> dict[str, Any] | None:
    """Returns the container's description, or None if the container does not exist."""
    try:
        description: dict[str, Any] = await docker.get(f"/containers/{container_id}/json")
    except EngineError as error:
        if error.status != 404:
            raise
        return None
    return description


async def _optional(request: Awaitable[Any]) -> Any:
    """Returns the response, or None if the object is gone or a proxy in front of the socket forbids the request."""
    try:
        return await request
    except EngineError as error:
        if error.status not in (403, 404):
            raise
        return None


def _may_be_labeled(listed: Any) -> bool:
    """Returns whether a container in the engine's list has to be inspected."""
    try:
        return is_labeled(listed["Labels"] or {})
    except KeyError:
        return True


def _has_exited(listed: Any) -> bool:
    """Returns whether a container in the engine's list has exited or has never started."""
    try:
        return listed["State"] in ("exited", "created", "dead")
    except KeyError:
        return False


def _addresses(listed: Any) -> list[str]:
    """Returns the IP addresses of a container in the engine's list."""
    try:
        networks = listed["NetworkSettings"]["Networks"].values()
    except (KeyError, TypeError, AttributeError):
        return []
    return [
        ip for network in networks for name in ("IPAddress", "GlobalIPv6Address") if (ip := network.get(name))
    ]


def _first_error_message(error: BaseException) -> str:
    """Returns the message of an error, or of the first error in a possibly nested group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, TimeoutError):
        return f"no response within {REQUEST_TIMEOUT_S:g} s"
    if not isinstance(error, _EXPECTED_ERRORS):
        return repr(error)
    return " ".join(str(error).split()) or type(error).__name__
