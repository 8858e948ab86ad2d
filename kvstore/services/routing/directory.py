"""Follows all services and all routes, for routers that serve every service.

    /kvstore/services/ ─► one ServiceFeed per service ─► its filter (zone, host names) ─┐
    /kvstore/routes/   ─► RouteTable ───────────────────────────────────────────────────┴─► Directory ─► proxy

A change to an instance costs the same however many other services exist.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field
from functools import partial

from kvstore.client import Client
from kvstore.client.results import Event, KeyValue
from kvstore.pb.readiness_pb2 import Hint
from kvstore.services.routing.hints import receive_hints
from kvstore.services.routing.instance_watcher import ServiceFeed
from kvstore.services.routing.prefix_follower import PrefixFollower
from kvstore.services.routing.proxy_updater import Reconciler, Update
from kvstore.services.routing.view import DEFAULT_KEEP_S, View
from kvstore.shared.instance import ROOT, Instance, service_from_key
from kvstore.shared.routes import ROUTES_ROOT, Claim, RouteTable, parse_claim

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Directory:
    """All services and routes. The watcher changes this object in place."""

    services: dict[str, Sequence[Instance]] = field(default_factory=dict)
    """The ready and draining instances of each service that has any, as described for Update."""
    routes: RouteTable = field(default_factory=RouteTable)
    """The routes. The table is replaced only when an owner changes, so `is` detects changes. Its `conflicts` may be
    outdated. A route's owner need not be in `services`."""


DirectoryUpdate = Callable[[Directory, Set[str]], None]
"""Takes the directory and the names of the services whose instances have changed, including those that are gone. The
first call has the complete state, and names every service. Like Update, it must not block."""


class DirectoryUpdater(Reconciler[Directory]):
    """Keeps an external proxy in sync with the directory passed to update()."""

    def __init__(self, interval_s: float) -> None:
        super().__init__(interval_s)
        self.dirty: set[str] = set()
        """The services that have changed. converge() may take names out of this set, to avoid comparing the others."""

    def update(self, directory: Directory, changed: Set[str]) -> None:
        self.dirty |= changed
        self.set_desired(directory)


class DirectoryWatcher:
    """Maintains a Directory and reports its changes. run() continues until it is canceled."""

    def __init__(
        self,
        client: Client,
        pass_on: DirectoryUpdate,
        *,
        keep_s: float = DEFAULT_KEEP_S,
        filtered: Callable[[Update], Update] = lambda update: update,
    ) -> None:
        """`filtered` is called once for each service. It may wrap the function that stores the service's instances, to
        change or delay them. See View for `keep_s`."""
        self.listed = asyncio.Event()  # set once the first complete directory has been passed on
        self._directory = Directory()
        self._pass_on = pass_on
        self._filtered = filtered
        self._awaited: set[str] = set()  # services whose filter has not delivered a first set
        self._services = _Services(client, keep_s, self._update_for, self._services_loaded)
        self._routes = _Routes(client, self._set_routes)
        self._has_services = self._has_routes = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._services.run(), name="instances")
            group.create_task(self._routes.run(), name="routes")

    def _update_for(self, service: str) -> Update:
        if not self._has_services:
            self._awaited.add(service)
        return self._filtered(partial(self._set_instances, service))

    def _services_loaded(self) -> None:
        self._has_services = True
        if not self.listed.is_set():
            self._report(set())

    def _set_instances(self, service: str, instances: Sequence[Instance]) -> None:
        self._awaited.discard(service)
        if instances:
            self._directory.services[service] = instances
        else:
            self._directory.services.pop(service, None)
        self._report({service})

    def _set_routes(self, routes: RouteTable) -> None:
        self._directory.routes, self._has_routes = routes, True
        self._report(set())

    def _report(self, changed: Set[str]) -> None:
        """Passes the directory on, unless it is incomplete: a proxy would then drop services that are still there."""
        if self.listed.is_set():
            self._pass_on(self._directory, changed)
        elif self._has_services and self._has_routes and not self._awaited:
            self._pass_on(self._directory, set(self._directory.services))
            self.listed.set()


class _Services(PrefixFollower):
    """Distributes the keys of all services to one feed per service, and drops the feeds of services that are gone."""

    def __init__(
        self,
        client: Client,
        keep_s: float,
        update_for: Callable[[str], Update],
        on_loaded: Callable[[], None],
    ) -> None:
        super().__init__(client, ROOT.encode())
        self._keep_s = keep_s
        self._update_for = update_for
        self._on_loaded = on_loaded
        self._feeds: dict[str, ServiceFeed] = {}

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        by_service: dict[str, list[KeyValue]] = {service: [] for service in self._feeds}
        for kv in kvs:
            by_service.setdefault(service_from_key(kv.key), []).append(kv)
        for service, own in by_service.items():
            self._feed(service).load(own, revision)
        self._on_loaded()

    def apply(self, events: Sequence[Event], revision: int) -> None:
        by_service: dict[str, list[Event]] = {}
        for event in events:
            by_service.setdefault(service_from_key(event.kv.key), []).append(event)
        for service, own in by_service.items():
            self._feed(service).apply(own, revision)

    async def while_watching(self) -> None:
        await receive_hints(self.client, self.prefix, self._on_hint)

    def close(self) -> None:
        for feed in self._feeds.values():
            feed.close()

    def _on_hint(self, hint: Hint) -> None:
        self._feed(service_from_key(hint.key)).on_hint(hint)

    def _feed(self, service: str) -> ServiceFeed:
        if service not in self._feeds:
            # Starting at the current revision makes the view ignore hints whose outcome has already been applied.
            view = View(keep_s=self._keep_s, revision=self.revision)
            feed = self._feeds[service] = ServiceFeed(view, self._update_for(service), f"{service}: ")
            feed.on_empty = partial(self._feeds.__delitem__, service)
        return self._feeds[service]


class _Routes(PrefixFollower):
    """Follows the claims, logs invalid ones and conflicts, and passes on a new table whenever an owner changes."""

    def __init__(self, client: Client, pass_on: Callable[[RouteTable], None]) -> None:
        super().__init__(client, ROUTES_ROOT.encode())
        self._pass_on = pass_on
        self._claims: dict[bytes, Claim] = {}
        self._table: RouteTable | None = None

    def load(self, kvs: Sequence[KeyValue], revision: int) -> None:
        self._claims.clear()
        for kv in kvs:
            self._add(kv)
        self._rebuild()

    def apply(self, events: Sequence[Event], revision: int) -> None:
        for event in events:
            if event.type == "PUT":
                self._add(event.kv)
            else:
                self._claims.pop(event.kv.key, None)
        self._rebuild()

    def _add(self, kv: KeyValue) -> None:
        try:
            self._claims[kv.key] = parse_claim(kv.key, kv.create_revision)
        except ValueError as error:
            log.warning("ignoring the key %r: %s", kv.key.decode(errors="replace"), error)

    def _rebuild(self) -> None:
        table, before = RouteTable(self._claims.values()), self._table or RouteTable()
        if self._table is None or table.owners != before.owners:
            self._pass_on(table)
            if self._table is not None:
                _log_changes(before, table)
        self._table = table
        for route, losers in table.conflicts.items():
            if losers != before.conflicts.get(route):
                owner = table.owners[route]
                log.warning("the route %s stays with %s; also claimed by %s", route, owner, ", ".join(losers))


def _log_changes(before: RouteTable, after: RouteTable) -> None:
    for route, service in after.owners.items():
        if before.owners.get(route) != service:
            log.info("route %s -> %s", route, service)
    for route in before.owners.keys() - after.owners.keys():
        log.info("route %s removed", route)
