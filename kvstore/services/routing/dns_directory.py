"""The DNS zone of a directory. It has the names that dns_zone.py describes, and without --service also these:

    IDENTIFIER._id.zone      SRV, A, AAAA    one service or pool (route_pools.py); see host_names.identifier()
    ns._id.zone              A, AAAA         this server, because a service may be named ns

Not every service name is valid in DNS or accepted by every resolver, and two names may differ only in case. The name
under _id has none of these problems, and no other service can take it. That name's SRV targets are always in this zone,
so a client needs no other name server. A pool uses its service's targets, because Caddy binds a session to the target.
"""

import logging
import time
from collections.abc import Mapping, Sequence, Set
from functools import partial
from random import Random

from kvstore.catalog.instance import Instance
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.dns_zone import Zone
from kvstore.services.routing.host_names import at_address, identifier, numeric, with_resolved
from kvstore.services.routing.service_feed import Update

ID_SUFFIX = "._id"

log = logging.getLogger(__name__)


class DirectoryZone(Zone):
    """A zone in which a service exists while it has ready or draining instances. The services in `only` always exist,
    and are then the only ones."""

    def __init__(self, origin: str, only: Sequence[str] = (), *, ttl_s: int, random: Random) -> None:
        """Raises ValueError if a name is invalid, or if the zone's name is too long to hold the names of services."""
        self._only = only
        super().__init__(origin, only, ttl_s=ttl_s, random=random, clock=time.monotonic)
        try:
            if not only:
                # Checks that the longest possible identifier fits into this zone.
                self.add(longest := identifier("x" * 128) + ID_SUFFIX)
                self.remove(longest)
        except ValueError:
            raise ValueError(f"{origin!r} is too long for a zone name: use at most 160 characters") from None
        self._updates: dict[str, Update] = {
            name: with_resolved(self.services[name.lower()].update) for name in only
        }
        # The arguments of ServiceRecords.update(), by lowercase name and then by the exact name of the service.
        self._spellings: dict[str, dict[str, tuple[Sequence[Instance], Mapping[str, str]]]] = {}
        self._pools: dict[str, dict[str, Sequence[Instance]]] = {}  # the instances, by service and pool

    def update(self, directory: Directory, changed: Set[str]) -> None:
        for pool in changed:
            if service := directory.pools.get(pool):
                if pool in directory.services:
                    self._pools.setdefault(service, {})[pool] = directory.services[pool]
                elif self._pools.get(service, {}).pop(pool, None):
                    self.remove(identifier(pool) + ID_SUFFIX)
        for service in {directory.pools.get(name, name) for name in changed}:
            if (instances := directory.services.get(service, ())) or self._only:
                if service not in self._updates:
                    self._add_service(service)
                self._updates[service](instances)
            elif service in self._updates:
                self._remove_service(service)
        self.is_known = True

    def _add_service(self, service: str) -> None:
        self._updates[service] = with_resolved(partial(self._set_instances, service))
        name, problem = service.lower(), ""
        spellings = self._spellings.setdefault(name, {})
        if name.endswith(ID_SUFFIX):
            problem = f"names that end with {ID_SUFFIX} are reserved"
        elif spellings:
            problem = f"DNS ignores upper and lower case, so {name} refers to {max(service, *spellings)}"
        else:
            try:
                self.add(name)
            except ValueError as error:
                problem = str(error)
        if problem:
            unique_name = f"{identifier(service)}{ID_SUFFIX}.{self.origin}"
            log.warning("%s: %s; the service is available as %s", service, problem, unique_name)

    def _remove_service(self, service: str) -> None:
        self._updates.pop(service)(())  # stops the lookups of its host names
        self.remove(identifier(service) + ID_SUFFIX)
        self._pools.pop(service, None)
        name = service.lower()
        del self._spellings[name][service]
        if self._spellings[name]:
            self._publish(name)
        else:
            del self._spellings[name]
            if not name.endswith(ID_SUFFIX):
                self.remove(name)

    def _set_instances(
        self, service: str, instances: Sequence[Instance], resolved: Mapping[str, str]
    ) -> None:
        """Updates a service and its pools. They share the resolved names, so a new pool waits for no lookup."""
        for name, members in {service: instances, **self._pools.get(service, {})}.items():
            label = identifier(name) + ID_SUFFIX
            records = self.services.get(label) or self.add(label, identifier(service) + ID_SUFFIX)
            addresses = ((one, numeric(one.address) or resolved.get(one.address)) for one in members)
            records.update([at_address(one, address) for one, address in addresses if address])
        self._spellings[service.lower()][service] = instances, resolved
        self._publish(service.lower())

    def _publish(self, name: str) -> None:
        """Updates the records of a lowercase name. Of several spellings, the one that sorts last is used, which is the
        lowercase one if it exists."""
        if name in self.services and not name.endswith(ID_SUFFIX):
            spellings = self._spellings[name]
            self.services[name].update(*spellings[max(spellings)])

    def _name_server_label(self) -> str:
        return super()._name_server_label() if self._only else "ns" + ID_SUFFIX
