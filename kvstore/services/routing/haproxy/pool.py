"""Keeps an HAProxy with a pool of backends (pool_plan.py) in sync with all services and routes.

If only instances have changed, only their servers are compared. Everything is compared when a route changes, when
HAProxy has restarted, and every interval_s seconds. To save time, update() compares the servers of a single changed
service, and sends the resulting *early* commands before it returns (_send_early).

Four rules keep requests from reaching the wrong service:

- A comparison uses one connection, so commands reach the process whose state they were planned from, even during a
  reload.
- A comparison holds a lock, so two kvctl processes cannot give one backend to different services.
- A backend is assigned only if it is not in the map, and has no enabled server and no request in progress. HAProxy's
  configuration rejects a request that reaches a backend after the backend has been unassigned.
- A backend that loses a route changes its servers only afterward, because the new ones may not list that route.
"""

import asyncio
import contextlib
import fcntl
import logging
import os
from collections.abc import AsyncIterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import RouteTable
from kvstore.services.routing.differences import LastInstances
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.haproxy.plan import (
    Server,
    UnreadableState,
    parse_state,
    refusal,
    server_names,
    state_of,
    targets,
)
from kvstore.services.routing.haproxy.pool_plan import (
    MAP,
    READY_KEY,
    RELEASE_WAITING,
    assignments,
    backend_key,
    losing_routes,
    needing_backends,
    parse_idle,
    parse_map,
    parse_pool,
    plan_map,
    split_states,
    unblocked,
)
from kvstore.services.routing.haproxy.runtime_api import ANSWER_TIMEOUT_S, COMMANDS_PER_WRITE, Connection
from kvstore.services.routing.haproxy.updater import ANSWER_DELAY_S, HaproxyUpdater, abridged, log_commands
from kvstore.services.routing.proxy_updater import ProxyError

NO_SLOTS = "/"  # a slot prefix that no server's name can have
SEARCHED_NAMES_MAX = 100  # Searching a backend's state for more servers takes longer than parsing all of it.
LOCK_POLL_S = 0.002
RELEASE_DELAY_S = 0.02  # lets a request that has just looked up its route still find the backend
EARLY_TIMEOUT_S = 0.003
"""Seconds for which update() may block while it waits for HAProxy, which usually responds in a tenth of that time."""
CONFIGURATION_HINT = "without --service, HAProxy needs the configuration in `kvctl route haproxy --help`"

log = logging.getLogger(__name__)


class EarlyCommands(NamedTuple):
    """Commands that update() has sent, and whose responses have not been read."""

    commands: Sequence[str]
    sent_at: float  # on the event loop's clock
    haproxy: Connection
    resources: contextlib.ExitStack  # the connection and the lock


class PoolUpdater(HaproxyUpdater):
    """Updates the map and the backends of one HAProxy."""

    def __init__(self, socket_path: str, **options: Any) -> None:
        """See HaproxyUpdater for the arguments."""
        super().__init__(socket_path, **options)
        # The results of the last full comparison.
        self._routes: RouteTable | None = None
        self._owners: Set[str] = frozenset()
        self._backends: Mapping[str, str] = {}  # by service
        self._unserved_services: Sequence[str] = ()  # services with instances for which no backend was free
        self._compare_all_at = 0.0
        self._has_refusals = False
        self._early_commands: EarlyCommands | None = None
        self._last = LastInstances()
        # The addresses whose instances have changed since the last comparison began, by service.
        self._changed_addresses: dict[str, set[str]] = {}

    def update(self, directory: Directory, changed: Set[str]) -> None:
        for service in changed:
            removed, added = self._last.replace(service, directory.services.get(service, ()))
            self._changed_addresses.setdefault(service, set()).update(
                one.address for one in (*removed, *added)
            )
        # _routes is None during a comparison and after a failure.
        if self._routes is directory.routes and not self.dirty and len(changed) == 1:
            with contextlib.suppress(OSError, ProxyError, UnreadableState):  # converge() tries again
                self._send_early(directory, *changed)
        super().update(directory, changed)

    def _send_early(self, directory: Directory, service: str) -> None:
        """Compares a service's backend, and sends the commands without waiting for the event loop. The state is always
        queried, because another kvctl may have given the backend to a different service."""
        if (backend := self._backends.get(service)) is None:
            return
        with contextlib.ExitStack() as stack:
            descriptor = os.open(_lock_path(self._socket_path), os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            haproxy = stack.enter_context(Connection(self._socket_path))
            entry, state = haproxy.ask_blocking(_queries(service, backend), EARLY_TIMEOUT_S)
            if not _is_assigned(entry, service, backend):
                return
            servers, instances = self._changed_part(directory, service, state)
            commands = self._plan(backend, servers, targets(instances, with_protocols=True))
            if 0 < len(commands) <= COMMANDS_PER_WRITE:
                haproxy.send(commands)
                self._early_commands = EarlyCommands(
                    commands, asyncio.get_running_loop().time(), haproxy, stack.pop_all()
                )

    def _changed_part(
        self, directory: Directory, service: str, state: str, addresses: Set[str] = frozenset()
    ) -> tuple[Mapping[str, Server], Sequence[Instance]]:
        """Returns the servers and instances to compare: those at `addresses` or at an address that has changed since,
        and the servers that await their removal. `state` is the state of the service's backend."""
        addresses = addresses | self._changed_addresses.get(service, set())
        names = server_names(addresses).union(self._unwanted_since.get(self._backends[service], ()))
        instances = directory.services.get(service, ())
        if len(names) > min(len(instances), SEARCHED_NAMES_MAX):
            return parse_state(state, NO_SLOTS), instances
        return parse_state(state_of(state, names), NO_SLOTS), [
            one for one in instances if one.address in addresses
        ]

    async def _finish_early(self, early: EarlyCommands, is_only_change: bool) -> None:
        """Reads the responses, and releases the lock. The comparison that follows reports rejected commands."""
        with early.resources:
            if is_only_change:
                await self.wait(ANSWER_DELAY_S)
            answers = await early.haproxy.receive(len(early.commands))
        refused = self._check_answers(early.commands, answers, warns=False)
        if is_only_change and not refused and not self.changed.is_set():
            self.on_settled(early.sent_at)

    async def converge(self, directory: Directory) -> float:
        loop = asyncio.get_running_loop()
        routes, self._routes = self._routes, None  # after a failure, everything is compared
        early, self._early_commands = self._early_commands, None
        if early is not None:
            await self._finish_early(early, len(self.dirty) == 1 and routes is directory.routes)
        if self._notice_restart():
            routes = None
        changed = {name: self._changed_addresses.get(name, set()) for name in self.dirty & self._owners}
        self.dirty, self._changed_addresses = set(), {}
        is_partial = routes is directory.routes and loop.time() < self._compare_all_at
        if changed or not is_partial:
            try:
                async with _locked(self._socket_path):
                    with Connection(self._socket_path) as haproxy:
                        if not (is_partial and await self._compare_services(haproxy, directory, changed)):
                            routes = await self._compare_all(haproxy, directory)
                            self._compare_all_at = loop.time() + self.interval_s
            except UnreadableState as error:
                raise ProxyError(f"HAProxy says: {error} ({CONFIGURATION_HINT})") from None
        self._routes = routes
        self.settled()
        return self._compare_all_at - loop.time()

    async def _compare_services(
        self, haproxy: Connection, directory: Directory, services: Mapping[str, Set[str]]
    ) -> bool:
        """Updates the servers at some addresses, by service. Returns False if everything must be compared instead."""
        routes = directory.routes
        if not services.keys() <= self._backends.keys():
            return False
        for service, addresses in services.items():
            backend = self._backends[service]
            entry, state = await haproxy.ask(_queries(service, backend))
            if directory.routes is not routes or not _is_assigned(entry, service, backend):
                return False
            servers, instances = self._changed_part(directory, service, state, addresses)
            await self._set_servers(haproxy, {backend: servers}, {backend: instances})
        return True

    async def _compare_all(self, haproxy: Connection, directory: Directory) -> RouteTable:
        """Updates the map and all backends. Returns the routes that HAProxy now has."""
        self._has_refusals = False
        names, map_text, states = await haproxy.ask(["show backend", f"show map {MAP}", "show servers state"])
        entries, pool = parse_map(map_text), parse_pool(names)
        if not pool:
            raise ProxyError(f"HAProxy has no backends named kv-1, kv-2 and so on ({CONFIGURATION_HINT})")
        servers = {name: parse_state(text, NO_SLOTS) for name, text in split_states(states, pool).items()}
        routes, services = directory.routes, dict(directory.services)
        wanted_services = needing_backends(routes, services, len(pool))
        assigned = assignments(entries, pool)
        backends = {service: assigned[service] for service in wanted_services if service in assigned}
        if unassigned_services := [service for service in wanted_services if service not in assigned]:
            # The arguments of `show stat` select all proxies, only their backends, and all servers.
            idle_backends = parse_idle(*await haproxy.ask(["show stat -1 2 -1"])) - set(assigned.values())
            free_backends = [
                name for name in pool if name in idle_backends and not _has_enabled(servers[name])
            ]
            backends.update(zip(unassigned_services, free_backends))
        # A backend gets its servers before the map leads to it, and loses them only afterwards.
        instances = {backend: services.get(service, ()) for service, backend in backends.items()}
        outdated = set(backends)
        while True:
            losing = outdated & losing_routes(entries, routes)
            due = [backends[service] for service in sorted(outdated - losing)]
            await self._set_servers(haproxy, servers, {name: instances[name] for name in due})
            commands, outdated = plan_map(entries, routes, assigned | backends), losing
            if not (step := unblocked(commands, outdated)):
                # Any remaining backends wait for each other, so they keep only the servers that suit both maps.
                for name in (backends[service] for service in outdated):
                    await self._set_servers(haproxy, servers, {name: _known(instances[name], servers[name])})
                    (state,) = await haproxy.ask([f"show servers state {name}"])
                    servers[name] = parse_state(state, NO_SLOTS)
            await self._change_map(haproxy, step or commands)
            if not outdated:
                break
            entries = parse_map(*await haproxy.ask([f"show map {MAP}"]))
        if READY_KEY not in entries:
            await self._change_map(haproxy, [f"add map {MAP} {READY_KEY} yes"])
        await haproxy.ask([RELEASE_WAITING])  # repeated, in case another kvctl exited just before this step
        if released := sorted(assigned.keys() - backends.keys()):
            await asyncio.sleep(RELEASE_DELAY_S)
            await self._change_map(haproxy, [f"del map {MAP} {backend_key(name)}" for name in released])
        await self._set_servers(haproxy, servers, {name: () for name in pool if name not in instances})
        self._owners, self._backends = set(routes.owners.values()), backends
        unserved = [
            service for service in unassigned_services if service not in backends and service in services
        ]
        self._report_unserved(unserved, len(pool))
        if not self._has_refusals:
            self.reset_warnings()
        return routes

    async def _change_map(self, haproxy: Connection, commands: Sequence[str]) -> None:
        for command, answer in zip(commands, await haproxy.ask(commands), strict=True):
            if reason := refusal(command, answer):
                raise ProxyError(f"HAProxy refused {command!r}: {reason}")
        log_commands(commands)

    async def _set_servers(
        self,
        haproxy: Connection,
        servers: Mapping[str, Mapping[str, Server]],
        instances: Mapping[str, Sequence[Instance]],
    ) -> None:
        """Gives each backend in `instances` its servers. `servers` has the current servers by backend."""
        desired = {backend: targets(members, with_protocols=True) for backend, members in instances.items()}
        plans = {
            backend: self._plan(backend, servers[backend], wanted) for backend, wanted in desired.items()
        }
        await self._send(haproxy, [command for commands in plans.values() for command in commands])
        if not self._server_options:
            return
        # The checks of a server can be enabled only after it has been added.
        backends_with_new_servers = [
            name
            for name, commands in plans.items()
            if any(command.startswith("add ") for command in commands)
        ]
        states = await haproxy.ask([f"show servers state {backend}" for backend in backends_with_new_servers])
        follow_up: list[str] = []
        for backend, state in zip(backends_with_new_servers, states, strict=True):
            names = {*servers[backend], *desired[backend]}  # The comparison may cover only some servers.
            current = parse_state(
                state if len(names) > SEARCHED_NAMES_MAX else state_of(state, names), NO_SLOTS
            )
            follow_up += self._plan(backend, current, desired[backend])
        await self._send(haproxy, [command for command in follow_up if command.startswith("enable ")])

    async def _send(self, haproxy: Connection, commands: Sequence[str]) -> None:
        """Sends commands from _plan(). A rejected command does not hold up the other services."""
        self._has_refusals |= bool(self._check_answers(commands, await haproxy.ask(commands)))

    def _report_unserved(self, services: Sequence[str], pool_size: int) -> None:
        if services and services != self._unserved_services:
            log.warning(
                "all %d backends of HAProxy's pool are in use, so requests for %s get 503; add the line "
                "`backend kv-%d` and further ones to its configuration, and reload HAProxy",
                *(pool_size, abridged(services, ", "), pool_size + 1),
            )
        elif self._unserved_services and not services:
            log.info("every service has a backend again")
        self._unserved_services = services


def _queries(service: str, backend: str) -> list[str]:
    """Returns the queries for a service's entry in the map, and for the servers of its backend."""
    return [f"get map {MAP} {backend_key(service)}", f"show servers state {backend}"]


def _is_assigned(entry: str, service: str, backend: str) -> bool:
    return f'key="{backend_key(service)}", value="{backend}"' in entry


def _lock_path(socket_path: str) -> str:
    """Returns the socket's directory, because a socket cannot be locked."""
    return os.path.dirname(os.path.realpath(socket_path))


def _known(instances: Sequence[Instance], servers: Mapping[str, Server]) -> list[Instance]:
    """Returns the instances whose servers receive requests already."""
    names = {server.name for server in servers.values() if server.is_enabled}
    return [instance for instance in instances if targets([instance], with_protocols=True).keys() <= names]


def _has_enabled(servers: Mapping[str, Server]) -> bool:
    return any(server.is_enabled for server in servers.values())


@contextlib.asynccontextmanager
async def _locked(socket_path: str) -> AsyncIterator[None]:
    """Waits for the lock that all kvctl processes of an HAProxy share. Raises ProxyError."""
    path = _lock_path(socket_path)
    with contextlib.ExitStack() as stack:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                while True:
                    with contextlib.suppress(BlockingIOError):
                        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        break
                    await asyncio.sleep(LOCK_POLL_S)
        except TimeoutError:
            raise ProxyError(f"{path} is locked by another process, probably a suspended kvctl") from None
        except OSError as error:
            raise ProxyError(f"cannot lock the directory of {socket_path}: {error.strerror}") from None
        yield
