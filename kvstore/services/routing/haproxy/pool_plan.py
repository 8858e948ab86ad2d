"""Assigns the backends of a pool to services, and plans the changes to HAProxy's map. Pure.

HAProxy cannot add a backend at run time, so its configuration (deploy/haproxy-sites.cfg) declares a pool of empty
backends named kv-1, kv-2 and so on. One map holds all other state, so nothing is lost when kvctl restarts:

    shop.example/api/   api     a route and its owner; HAProxy looks up the longest prefix of HOST/PATH/
    api@backend         kv-3    the backend of a service
    @ready              yes     the map is complete; until then, HAProxy holds requests

The configuration rejects hosts that contain "@" or "/", so a request can match only the first kind of entry.
"""

import re
from collections.abc import Collection, Mapping

from kvstore.catalog.routes import RouteTable
from kvstore.services.routing.haproxy.plan import UnreadableState

MAP = "/dev/null"
"""The name of the map. HAProxy 2 names a map after the file that holds its initial content, which is empty here."""
READY_KEY = "@ready"
RELEASE_WAITING = "enable server kv-wait/kv:retry"
"""The command that routes the requests that arrived before the map was complete."""
_BACKEND_SUFFIX = "@backend"
_POOL_BACKEND = re.compile(r"kv-\d+")


def backend_key(service: str) -> str:
    return service + _BACKEND_SUFFIX


def parse_pool(text: str) -> list[str]:
    """Parses the response to `show backend`, and returns the backends of the pool."""
    return [name for name in text.split() if _POOL_BACKEND.fullmatch(name)]


def parse_map(text: str) -> dict[str, str]:
    """Parses the response to `show map MAP`. Raises UnreadableState."""
    entries: dict[str, str] = {}
    for line in text.splitlines():
        pointer, _, entry = line.partition(" ")
        if not pointer.startswith("0x"):
            raise UnreadableState(" ".join(text.split()))
        key, _, value = entry.partition(" ")
        # A key with conflicting values is recorded as "", so that plan_map() overwrites it.
        entries[key] = value if entries.get(key, value) == value else ""
    return entries


def split_states(text: str, pool: Collection[str]) -> dict[str, str]:
    """Splits the response to `show servers state` into the response for each backend of the pool."""
    lines = text.splitlines()
    rows: dict[str, list[str]] = {backend: [] for backend in pool}
    for line in lines[2:]:  # the first two lines are the format's version and the column names
        if len(words := line.split(maxsplit=2)) > 1 and words[1] in rows:
            rows[words[1]].append(line)
    return {backend: "\n".join(lines[:2] + backend_rows) for backend, backend_rows in rows.items()}


def parse_idle(text: str) -> set[str]:
    """Parses the response to `show stat -1 2 -1`, and returns the backends without a request in progress."""
    rows = (line.split(",", 5) for line in text.splitlines())
    return {row[0] for row in rows if row[4:5] == ["0"]}  # column 4 is scur, the number of current sessions


def assignments(entries: Mapping[str, str], pool: Collection[str]) -> dict[str, str]:
    """Returns the backend of each service according to the map. No two services get the same backend."""
    services: dict[str, str] = {}
    backends = set(pool)
    for key, backend in entries.items():
        if key.endswith(_BACKEND_SUFFIX) and backend in backends:
            services.setdefault(backend, key.removesuffix(_BACKEND_SUFFIX))
    return {service: backend for backend, service in services.items()}


def needing_backends(routes: RouteTable, running: Collection[str], pool_size: int) -> list[str]:
    """Returns the services that should have a backend, those with instances (`running`) first. A service without
    instances keeps its backend if the pool is large enough, so that its next instance is routed sooner."""
    owners = set(routes.owners.values())
    wanted_services = owners if len(owners) <= pool_size else owners.intersection(running)
    return sorted(wanted_services, key=lambda service: (service not in running, service))


def losing_routes(entries: Mapping[str, str], routes: RouteTable) -> set[str]:
    """Returns the services to which a route leads in the map, but no longer in `routes`."""
    desired = {f"{route}/": service for route, service in routes.items()}
    return {service for key, service in entries.items() if key.endswith("/") and desired.get(key) != service}


def plan_map(entries: Mapping[str, str], routes: RouteTable, backends: Mapping[str, str]) -> list[str]:
    """Returns the commands that bring the map to the desired state. `backends` has the backend of each service.

    Routes are added in order of precedence and deleted in the opposite order. After each command, a request therefore
    goes either to its previous service or to its new one, and never to a third service with a less specific route.
    """
    desired = {backend_key(service): backend for service, backend in backends.items()}
    desired |= {f"{route}/": service for route, service in routes.owners.items()}
    commands = [
        f"{'set' if key in entries else 'add'} map {MAP} {key} {value}"
        for key, value in desired.items()
        if entries.get(key) != value
    ]
    stale_keys = sorted(entries.keys() - desired.keys() - {READY_KEY}, key=_deletion_order)
    return commands + [f"del map {MAP} {key}" for key in stale_keys]


def unblocked(commands: list[str], outdated: Collection[str]) -> list[str]:
    """Returns the commands from plan_map() that can run while the services in `outdated` have their old servers."""
    allowed = [command for command in commands if command.split()[-1] not in outdated]
    return commands if allowed == commands else [one for one in allowed if not one.startswith("del ")]


def _deletion_order(key: str) -> tuple[bool, bool, int, str]:
    """Orders wildcard routes before exact ones, shorter routes first, and the backends of services last."""
    return key.endswith(_BACKEND_SUFFIX), not key.startswith("*."), len(key), key
