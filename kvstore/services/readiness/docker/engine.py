"""Follows a Docker or Podman engine: reads its events, and lists its containers at first and after each silence.

Invariant: a slow engine is no evidence against a running container. Events are applied while a list or an inspection is
late or fails, and the engine is lost only if its event stream does not work. Even then the containers stay
announced, because they can run without the engine. Containers decides on the exceptions.
"""

import asyncio
import contextlib
import logging
import math
import os
import re
import time
from collections.abc import Callable, Mapping
from typing import Any, NoReturn
from urllib.parse import urlsplit

from kvstore.catalog.address_guard import has_interface
from kvstore.client.threads.cancellation import spawn, stop
from kvstore.services.readiness.docker.api import Api, EngineError, connect
from kvstore.services.readiness.docker.containers import OUTAGES_MAX, Containers
from kvstore.services.readiness.docker.description import Container, network_container
from kvstore.services.readiness.docker.event_stream import EventStream
from kvstore.services.readiness.docker.habits import PODMAN, STOP_STATUSES
from kvstore.services.readiness.docker.healthcheck import read_health, unix_time
from kvstore.services.readiness.docker.kinds import exclusion
from kvstore.services.readiness.docker.labels import is_labeled, service_prefixes
from kvstore.services.readiness.docker.record import Fact, Listed, Noted, Record
from kvstore.services.readiness.docker.veth import find_interface
from kvstore.services.readiness.own_address import is_own_address, resolve
from kvstore.shared.backoff import Backoff

RETRY_S, MAX_RETRY_S = 0.1, 2.0
LOG_INTERVAL_S = 30.0  # between log lines about the same failure
STABLE_S = 5.0  # a connection that lasted this long resets the retry backoff
MAX_INSPECTIONS = 8  # the maximum number of concurrent container inspections
REQUEST_TIMEOUT_S = 10.0
LATE_WAITS = 6  # A late list is requested again after this many timeouts, in case its connection is dead.
FIRST_LIST_S = 2.0  # how long the containers of the first list wait for a slow inspection
POLL_S = 0.5  # between requests for the HEALTHCHECK results that cause no event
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
_MUTE = (
    "the engine sent no event when a container started, so changes are noticed up to 25 s late; "
    'for Podman, set events_logger = "file" in containers.conf, and restart podman.service'
)

log = logging.getLogger(__name__)


class Engine:
    """run() keeps `containers` up to date until it is canceled, and calls changed() when the containers may have
    changed."""

    # The present connection, and the tasks that end with it.
    _docker: Api
    _group: asyncio.TaskGroup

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
        self._relist_at = math.inf  # the Unix time at which a failed request is repeated

    @property
    def warning(self) -> str:
        """A message if a container has started some seconds ago, and no event has arrived since, or else ""."""
        starts = (each.container.started_at for each in self._containers.running())
        return _MUTE if any(self._events.since < at < time.time() - STABLE_S for at in starts) else ""

    @property
    def _name(self) -> str:
        """The engine's product name. The URL is the only clue until the engine has responded."""
        url = self._url or os.environ.get("DOCKER_HOST", "")
        return "Podman" if self._containers.site.habits is PODMAN or url.endswith("podman.sock") else "Docker"

    @property
    def is_inspecting(self) -> bool:
        """Whether a container that may be running awaits its inspection."""
        records = self._containers.records
        inspected = (records[key] for key in self._inspecting if key in records)
        return any(Fact.LISTED_AS_EXITED not in record.facts for record in inspected)

    async def run(self) -> None:
        clock = asyncio.get_running_loop().time
        backoff, logged_at = Backoff(RETRY_S, MAX_RETRY_S), -LOG_INTERVAL_S
        was_late = False
        while True:
            started_at = clock()
            try:
                async with connect(self._url) as self._docker:
                    await self._follow(REQUEST_TIMEOUT_S * (LATE_WAITS if was_late else 1))
            except* Exception as caught:  # containers stay announced whatever the engine sends
                problem = _first_error_message(caught)
                was_late = caught.subgroup(TimeoutError) is not None
            is_busy = was_late and self._name == "Podman"
            remedy = _BUSY_PODMAN_REMEDY if is_busy else f"{_REMEDIES[self._name]}, and {_MOUNT_REMEDY}"
            self.problem = f"cannot watch the {self._name} engine ({problem}); {remedy}"
            for key, record in self._containers.records.items():
                self._containers.apply(key, Fact.STREAM_INTERRUPTED)
                self._containers.doubt(record, has_interface)
            self._notify()
            if clock() - started_at >= STABLE_S:
                backoff.reset()
                logged_at = -LOG_INTERVAL_S
            if clock() - logged_at >= LOG_INTERVAL_S:
                logged_at = clock()
                log.warning("cannot watch the %s engine: %s; trying again", self._name, problem)
            await asyncio.sleep(backoff.next_s())

    async def _follow(self, timeout_s: float) -> None:
        """Applies events until the engine is lost, and raises the reason. Events are requested from a time before the
        containers are listed, so that none is missed."""
        site = self._containers.site
        # A late response of a remote engine more likely means that the connection is dead.
        async with asyncio.timeout(REQUEST_TIMEOUT_S if site.remote_host else timeout_s):
            site.habits = await self._docker.negotiate()
        if not self.listed.is_set():
            async with asyncio.timeout(timeout_s):
                await self._locate(await self._docker.get("/info"))
        elif info := await self._optional("/info"):  # Otherwise the events resume after the last one.
            self._events.since = unix_time(info["SystemTime"])
        try:
            async with asyncio.TaskGroup() as self._group:
                self._group.create_task(self._keep_listing())
                self._group.create_task(self._keep_polling())
                await self._events.run(self._docker, self._apply)
        finally:
            self._inspecting.clear()  # The next list repeats the inspections.

    def _notify(self) -> None:
        if self._containers.advance(time.time()):
            self._changed()

    def _apply(self, event: dict[str, Any]) -> None:
        if event.get("Type") == "network" and event.get("Action") in ("create", "destroy"):
            self._group.create_task(self._read_networks())
        self._notify()  # The event is applied at the present time.
        for container_id in self._containers.apply_event(event):
            self._start_inspection(container_id)
        self._notify()

    async def _keep_polling(self) -> None:
        """Inspects the containers whose HEALTHCHECK has a new verdict that no event reports. The event exec_die cannot
        replace polling, because Docker sends that event before it records the result."""

        async def poll(container: Container) -> None:
            with contextlib.suppress(*_EXPECTED_ERRORS):  # The next poll tries again.
                async with self._inspections, asyncio.timeout(POLL_TIMEOUT_S):
                    document = await _describe(self._docker, container.id)
                if document and read_health(document, self._containers.site.habits) != container.health:
                    self._start_inspection(container.id)

        polled_at = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            due = [each.container for each in self._containers.running() if each.needs_polling(polled_at)]
            if (polled_at := time.time()) > self._relist_at:
                self._events.renewed.set()
            self._notify()
            async with asyncio.TaskGroup() as polls:
                for container in due:
                    polls.create_task(poll(container))

    async def _locate(self, info: Mapping[str, Any]) -> None:
        """Finds out where the announcer runs: on the engine's host, in one of its containers, or on another machine."""
        site, self._events.since = self._containers.site, unix_time(info["SystemTime"])
        if not site.is_managed:
            site.name = info.get("Name") or site.name
        running = await self._docker.get("/containers/json")
        networks = [network for container in running for network in _networks(container).values()]
        addresses = (network.get(name) for network in networks for name in ("IPAddress", "GlobalIPv6Address"))
        site.is_announcer_in_container = any(map(is_own_address, filter(None, addresses)))
        url = urlsplit(self._url or os.environ.get("DOCKER_HOST", ""))
        if url.scheme in ("tcp", "http", "https", "ssh") and (host := url.hostname):
            is_here = any(map(is_own_address, await resolve(host)))
            site.remote_host = "" if is_here else f"[{host}]" if ":" in host else host
        is_own_host = not site.host or any(map(is_own_address, await resolve(site.host.strip("[]"))))
        site.is_local = is_own_host and not site.remote_host and not site.is_announcer_in_container
        security_options = info.get("SecurityOptions") or ()
        site.is_rootless = bool(info.get("Rootless")) or "name=rootless" in security_options

    async def _get_patiently(self, path: str, **query: str) -> Any:
        """Returns a response however late it is, as long as events keep the known containers up to date."""
        while True:
            request = spawn(self._docker.get(path, **query))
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

    async def _optional(self, path: str) -> Any:
        """Returns a response, or None if the request fails or is late."""
        with contextlib.suppress(*_EXPECTED_ERRORS):
            async with asyncio.timeout(REQUEST_TIMEOUT_S / 2):
                return await self._docker.get(path)

    async def _read_networks(self) -> None:
        try:
            async with self._networks_lock:
                self._containers.site.set_networks(await self._get_patiently("/networks") or ())
        except EngineError as error:  # The known networks stay valid.
            if error.status not in (403, 404):  # A proxy in front of the socket may forbid the request.
                self._relist_at = time.time() + STABLE_S
        self._changed()

    async def _keep_listing(self) -> NoReturn:
        events = self._events
        while True:
            events.renewed.clear()
            self._relist_at = math.inf
            await self._read_networks()
            await self._list()
            await events.renewed.wait()
            # /info is expensive under Podman, so it is requested only if the engine's clock may have been set back.
            is_clock_doubtful = self._containers.site.remote_host or events.since > time.time()
            if is_clock_doubtful and (info := await self._optional("/info")):
                # The margin avoids replaying an event that has arrived during the request.
                events.since = min(events.since, unix_time(info["SystemTime"]) + REQUEST_TIMEOUT_S)

    async def _list(self) -> None:
        version, has_exited = self._containers.last_version, {}
        # One half-removed container makes Podman fail the list of all containers, but not that of the running ones.
        for query in ({"all": "1"}, {}):
            try:
                listed, self.problem = await self._get_patiently("/containers/json", **query), ""
                break
            except EngineError as error:
                # The inspections show which of the known containers still exist.
                has_exited, reason = dict.fromkeys(self._containers.records, False), error
        else:
            listed, self._relist_at = [], time.time() + STABLE_S
            self.problem = f"the {self._name} engine cannot list its containers ({reason}); see its log"
        for each in listed:
            if "Labels" not in each or is_labeled(each["Labels"] or {}):  # The engine has no such filter.
                has_exited[each["Id"]] = each.get("State") in ("exited", "created", "dead")
        exited = sorted((each for each in listed if has_exited.get(each["Id"])), key=_outage_rank)
        # Thousands of exited containers can accumulate, and the status shows only OUTAGES_MAX of them.
        ignored = {each["Id"] for each in exited[:-OUTAGES_MAX]} | self._containers.retired
        ignored -= self._containers.records.keys()
        has_exited = {key: value for key, value in has_exited.items() if not (value and key in ignored)}
        tasks = {key: self._start_inspection(key) for key in self._containers.apply_list(has_exited, version)}
        for each in listed:
            self._containers.apply(each["Id"], Listed(has_exited.get(each["Id"], False), each))
        running = [task for key, task in tasks.items() if not has_exited[key]]
        if len(running) != self._logged_count:
            self._logged_count = len(running)
            log.info("the %s engine runs %d labelled containers", self._name, len(running))
        self._group.create_task(self._finish_list(running))
        self._notify()

    async def _finish_list(self, inspections: list[asyncio.Task[None]]) -> None:
        if inspections:
            await asyncio.wait(inspections, timeout=FIRST_LIST_S)
        if not self.problem and not any(inspection.cancelled() for inspection in inspections):
            self.listed.set()

    def _start_inspection(self, container_id: str) -> asyncio.Task[None]:
        """Returns the task that inspects the container. A running task notices new events by their version."""
        if container_id not in self._inspecting:
            self._inspecting[container_id] = self._group.create_task(self._keep_inspecting(container_id))
        return self._inspecting[container_id]

    async def _keep_inspecting(self, container_id: str) -> None:
        """Inspects a container until that succeeds. A failure affects no other container."""
        backoff, is_applied = Backoff(RETRY_S, MAX_RETRY_S), False
        while not is_applied:
            try:
                async with self._inspections, asyncio.timeout(REQUEST_TIMEOUT_S):
                    is_applied = await self._inspect(container_id)
            except Exception as error:
                self._fail_inspection(container_id, error)
                await asyncio.sleep(backoff.next_s())
        del self._inspecting[container_id]
        self._containers.forget_exited(self._inspecting)
        self._notify()

    def _fail_inspection(self, container_id: str, error: Exception) -> None:
        record = self._containers.records.get(container_id)
        is_only_late = isinstance(error, TimeoutError) and self._events.is_working
        if record is None or (is_only_late and record.is_running and Fact.READDRESSED not in record.facts):
            return  # The events show that the container is gone, or still runs at its address.
        problem = f"the engine cannot inspect it ({_first_error_message(error)}): restart or remove it"
        self._containers.doubt(record, has_interface, problem)
        self._notify()

    async def _inspect(self, container_id: str) -> bool:
        """Applies the container's description. Returns False if the container has changed meanwhile."""
        if (record := self._containers.records.get(container_id)) is None:
            return True
        image = record.image
        network = document = await _describe(self._docker, container_id)
        while network is not None and (other := network_container(network)):
            network = await _describe(self._docker, other)
        if document and document.get("Image") and image is None:
            image = await self._optional(f"/images/{document['Image']}/json")
            self._containers.apply(container_id, Noted(image=image))
        interfaces: dict[str, str] | None = {}
        if document and network and service_prefixes((document.get("Config") or {}).get("Labels") or {}):
            interfaces = await self._find_interfaces(network, record)
        return interfaces is not None and self._containers.apply_description(
            container_id, document, record.version, network, image, interfaces
        )

    async def _find_interfaces(self, document: Mapping[str, Any], record: Record) -> dict[str, str] | None:
        """Returns a container's veth interfaces by network, or None if its networks have changed meanwhile."""
        site, endpoints, found = self._containers.site, _endpoints(document), {}
        # A bridge of this network namespace belongs neither to a remote engine nor to a rootless one.
        if not site.is_local or site.is_rootless or not site.habits.has_unique_veths:
            return {}
        async with self._networks_lock:  # The container's network may be new.
            bridges = site.bridges
        for name, (endpoint_id, ip, mac) in endpoints.items():
            is_unknown = name in bridges and endpoint_id not in record.run.veths
            if is_unknown and (interface := await find_interface(bridges[name], ip, mac)):
                found[endpoint_id] = interface
        # Docker reuses MAC addresses too. The interface is this container's only if the container had the address
        # both before and after the search.
        if found and _endpoints(await _describe(self._docker, document["Id"]) or {}) != endpoints:
            return None
        veths = {**record.run.veths, **found}
        self._containers.apply(record.container.id, Noted(veths=veths))
        return {name: veths[key] for name, (key, _, _) in endpoints.items() if key in veths}


def _outage_rank(entry: Mapping[str, Any]) -> tuple[bool, bool, bool, int, int]:
    """Returns a sort key for a listed container that has exited. The likeliest and newest outage sorts last."""
    found = re.match(r"Exited \((-?\d+)\)", entry.get("Status") or "")
    status = int(found[1]) if found else None  # A container that could never start has no status.
    is_server = not exclusion({"Config": {"Labels": entry.get("Labels")}, "HostConfig": {}})
    # The list gives the time of the exit only in words, such as "3 weeks ago".
    units = ("year", "month", "week", "day", "hour", "minute", "second")
    recency = next((rank for rank, unit in enumerate(units) if unit in (entry.get("Status") or "")), 0)
    return is_server, status not in (None, *STOP_STATUSES), status != 0, recency, entry.get("Created") or 0


def _endpoints(document: Mapping[str, Any]) -> dict[str, tuple[str, str, str]]:
    """Returns the endpoint ID, IP address and MAC address of a container in each network. The ID is never reused."""
    return {
        name: (fields["EndpointID"], ip, fields["MacAddress"])
        for name, fields in _networks(document).items()
        if fields.get("EndpointID") and fields.get("MacAddress")
        if (ip := fields.get("IPAddress") or fields.get("GlobalIPv6Address"))
    }


async def _describe(docker: Api, container_id: str) -> dict[str, Any] | None:
    """Returns the container's description, or None if the container does not exist."""
    try:
        description: dict[str, Any] = await docker.get(f"/containers/{container_id}/json")
    except EngineError as error:
        if error.status != 404:
            raise
        return None
    return description


def _networks(container: Mapping[str, Any]) -> Mapping[str, Any]:
    return (container.get("NetworkSettings") or {}).get("Networks") or {}


def _first_error_message(error: BaseException) -> str:
    """Returns the message of an error, or of the first error in a possibly nested group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, TimeoutError):
        return f"no response within {REQUEST_TIMEOUT_S:g} s"
    if not isinstance(error, _EXPECTED_ERRORS):
        return repr(error)
    return " ".join(str(error).split()) or type(error).__name__
