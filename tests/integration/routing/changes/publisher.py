"""Writes a model's Site to the store, and runs a web server for each replica."""

from kvstore.catalog.instance import Instance, drain_key, drain_value, encode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.catalog.shares import TrafficSplit, encode_share, share_key
from kvstore.client import Op
from tests.integration.routing.changes.model import CANARY, Replica, Site
from tests.support.routing.instances import name_responder
from tools.launcher.routing import http_server


class Publisher:
    """Each write also changes a *marker* service, which shows when the write has reached the proxy. Routers watch
    claims and instances separately, so the marker gets a new route or a new instance, whichever the write changes.

    The web servers run until `stack` closes, so that a request to a stopped replica is noticed and not retried.
    """

    def __init__(self, stack, client, lease_id):
        self._stack, self._client, self._lease_id = stack, client, lease_id
        self._addresses, self._stored, self._claims = {}, {}, []
        self._write_count = 0
        self.marker_url, self.marker_name = "", "marker-0"

    async def write(self, site):
        """Stores the differences from the previous site in one transaction."""
        self._write_count += 1
        if site.claims != self._claims:
            self.marker_url = f"marker.example/{self._write_count}"
        else:
            self.marker_name = f"marker-{self._write_count}"
        marker = Site([Replica(self.marker_name, "marker", [])], [("marker", self.marker_url)])
        entries = await self._entries(site) | await self._entries(marker)
        changed = [key for key in entries if entries[key] != self._stored.get(key)]
        puts = [Op.put(key, entries[key], lease=self._lease_id) for key in changed]
        await self._client.txn((), puts + [Op.delete(key) for key in self._stored if key not in entries])
        self._stored, self._claims = entries, site.claims

    async def _entries(self, site):
        entries = {claim_key(service, parse_route(route)): CLAIM_VALUE for service, route in site.claims}
        for service, percent in site.splits.items():
            if percent is not None:
                entries[share_key(service)] = encode_share(TrafficSplit(CANARY, percent), 0)
        for replica in site.replicas:
            instance = Instance(
                replica.service,
                replica.name,
                await self._address(replica.name),
                zone=replica.zone,
                tags=(replica.version,),
                routes=tuple(replica.routes),
                sticky=True,
            )
            entries[instance.key] = encode(instance)
            if replica.is_drained:
                entries[drain_key(instance.key)] = drain_value(0)
        return entries

    async def _address(self, name):
        if name not in self._addresses:
            self._addresses[name] = await self._stack.enter_async_context(http_server(name_responder(name)))
        return self._addresses[name]
