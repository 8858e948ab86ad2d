"""Reads and watches the stored instances of one service or all services, with drains, traffic splits and routes."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from kvstore.catalog.instance_table import InstanceTable, Item
from kvstore.catalog.routes import ROUTES_ROOT, Route, RouteTable, read_table
lazy from kvstore.client.arguments import to_bytes
lazy from kvstore.client.errors import PermissionDenied
lazy from kvstore.client.threads.cancellation import race

if TYPE_CHECKING:
    from kvstore.client import Client, View


async def load(client: Client, root: bytes) -> tuple[InstanceTable, int]:
    result = await client.get(root, prefix=True)
    instances = InstanceTable()
    instances.replace(Item(kv.key, kv.value) for kv in result.kvs)
    return instances, result.revision


async def load_routes(client: Client) -> RouteTable:
    """Returns the routes of all services, ignoring invalid claims. Raises ClientError."""
    result = await client.get(ROUTES_ROOT, prefix=True)
    return read_table(result.kvs)[0]


async def load_owners(client: Client, routes: Sequence[Route]) -> dict[Route, str]:
    """Returns the owner of each of these routes, or "" for an unclaimed route. Raises ClientError.

    The key of a claim begins with its service, so this reads the keys of all claims."""
    result = await client.get(ROUTES_ROOT, prefix=True, keys_only=True)
    endings = tuple(f"/{route}/".encode() for route in routes)
    table, _ = read_table(kv for kv in result.kvs if kv.key.endswith(endings))
    return {route: table.owner(route) for route in routes}


async def follow(client: Client, root: bytes, on_change: Callable[[InstanceTable], None]) -> None:
    """Calls on_change() with the first list and after every batch of changes, until it is cancelled."""
    async with client.view(root) as view:
        await follow_view(view, on_change)


async def follow_view(view: View, on_change: Callable[[InstanceTable], None]) -> None:
    """Works like follow(), with a view that is already open."""
    instances = InstanceTable()
    instances.apply(Item(to_bytes(key), value) for key, value in view.items())
    on_change(instances)
    async for changed in view.changes():
        instances.apply(Item(to_bytes(change.key), change.value) for change in changed)
        on_change(instances)


async def follow_with_routes(
    client: Client, root: bytes, on_change: Callable[[InstanceTable, RouteTable | None], None]
) -> None:
    """Works like follow(), and also calls on_change() when a claim changes. The route table is None if the user may not
    read the claims."""
    instances: InstanceTable | None = None
    routes: RouteTable | None = None

    def set_instances(table: InstanceTable) -> None:
        nonlocal instances
        instances = table
        on_change(instances, routes)

    async def follow_routes(view: View) -> None:
        nonlocal routes
        async for _ in view.changes():
            routes = _route_table(view)
            if instances is not None:
                on_change(instances, routes)

    try:
        async with client.view(ROUTES_ROOT) as view:
            routes = _route_table(view)
            await race(follow_routes(view), follow(client, root, set_instances))
    except PermissionDenied:
        await follow(client, root, lambda table: on_change(table, None))


def _route_table(view: View) -> RouteTable:
    return read_table(filter(None, map(view.entry, view)))[0]
