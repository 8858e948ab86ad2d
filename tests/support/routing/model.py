"""A model of instances and claims, from which the table of every router follows (docs/how-to/routes.md)."""

from dataclasses import dataclass, field


@dataclass
class Model:
    instances: dict = field(default_factory=dict)  # the running instances, by key
    claims: list = field(default_factory=list)  # (service, route), oldest first

    def owners(self):
        return {route: service for service, route in reversed(self.claims)}

    def claimants(self, route):
        return [service for service, claimed in self.claims if claimed == route]

    def ready(self):
        """Returns the IDs of the ready instances, by service."""
        by_service = {}
        for one in self.instances.values():
            if one.is_ready:
                by_service.setdefault(one.service, set()).add(one.id)
        return by_service

    def listed(self, *, by_ready=False):
        """Returns the (service, route) pairs that the instances list."""
        chosen = [one for one in self.instances.values() if one.is_ready or not by_ready]
        return {(one.service, route) for one in chosen for route in one.routes}

    def settle(self, owners_before):
        """Does what the announcers do after a step. Returns the new claims whose order is not specified, which are
        those that come after the previous owner's."""
        running, listed = {one.service for one in self.instances.values()}, self.listed()
        self.claims = [claim for claim in self.claims if claim in listed or claim[0] not in running]
        missing = sorted(self.listed(by_ready=True) - set(self.claims))
        unordered = [(service, route) for service, route in missing if owners_before.get(route) != service]
        self.claims += [claim for claim in missing if claim not in unordered] + unordered
        return unordered
