"""Generates the changes of a site from a seed."""

import copy
import itertools
import random

from tests.integration.routing.changes.model import CANARY, LOCAL_ZONE, REMOTE_ZONE, Replica, Site, best_match

HOST, WILDCARD, OTHER_HOST = "www.shop.example", "*.shop.example", "admin.example"
PATHS = (f"{HOST}/api", f"{HOST}/api/v2")
ROUTES = (HOST, *PATHS, WILDCARD, OTHER_HOST)
URLS = tuple(f"{route.replace('*', 'eu')}/page" for route in ROUTES)
MAX_REPLICAS = 5
"""With more replicas in a service, the smallest share would be too small to measure."""


class History:
    """Each kind of change is a generator that modifies `site`, and yields a description after each write. As with real
    announcers, an instance lists a route before its service claims it, and the claim outlasts the listing."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.restart_rng = random.Random(seed)
        self.numbers = itertools.count(1)
        self.site = Site()

    def steps(self, rounds):
        """Yields each write's description and the resulting Site. The history begins with a canary release that changes
        the routes. Each round then has every kind of change, in a random order, and ends with a restart."""
        kinds = [self.add_route, self.drop_route, self.move_route, self.replace, self.shift]
        kinds += [self.drain, self.change_zone]
        changes = [self.release_canary]
        for _ in range(rounds):
            changes += [*self.rng.sample(kinds, len(kinds)), self.restart]
        for change in changes:
            for description in change():
                yield description, copy.deepcopy(self.site)

    def release_canary(self):
        """Releases a version that replaces one path with another, and adds a wildcard."""
        old_path, new_path = self.rng.sample(PATHS, 2)
        self._start("shop", [HOST, old_path])
        self._start("shop", [HOST, old_path])
        self._start("office", [OTHER_HOST])
        self.site.claims = [("shop", HOST), ("shop", old_path), ("office", OTHER_HOST)]
        self.site.splits["shop"] = 0
        api = self._start("shop", [new_path])
        self.site.claims.append(("shop", new_path))
        yield "start the site"
        yield from self.restart(api)
        yield from self._remove(api)
        canary = self._start("shop", [HOST, new_path, WILDCARD], CANARY)
        yield f"start {canary}"
        yield from self._claim("shop", canary.routes)
        for percent in (100, 20):
            self.site.splits["shop"] = percent
            yield f"set the split of shop to {percent}"

    def add_route(self):
        missing = [(one, route) for one in self.site.replicas for route in ROUTES if route not in one.routes]
        yield from self._list(*self.rng.choice(missing))

    def drop_route(self):
        service, route = self.rng.choice(self.site.claims)
        for replica in self.site.replicas_of(service):
            if route in replica.routes:
                replica.routes.remove(route)
                yield f"{replica.name} drops {route}"
        # If a route vanishes while it has no candidate, the built-in proxy deliberately holds its requests.
        if self.site.candidates(route) and len(self.site.claims) > 1:
            self.site.claims.remove((service, route))
            yield f"{service} releases {route}"

    def move_route(self):
        _, route = self.rng.choice(self.site.claims)
        owner = self.site.owner(route)
        successor = self.rng.choice([one for one in self.site.replicas if one.service != owner])
        yield from self._list(successor, route)
        self.site.claims.remove((owner, route))
        yield f"move {route} from {owner} to {successor.service}"

    def replace(self):
        """Starts the other version of a replica with one different route. The old replica may keep running."""
        old = self.rng.choice(self.site.replicas)
        routes = sorted({*old.routes} ^ {self.rng.choice(ROUTES)})
        new = self._start(old.service, routes, "v1" if old.version == CANARY else CANARY)
        yield f"start {new}"
        yield from self._claim(new.service, routes)
        if len(self.site.replicas_of(old.service)) == MAX_REPLICAS or self.rng.random() < 0.5:
            yield from self._remove(old)

    def restart(self, replica=None):
        replica = replica or self.restart_rng.choice(self.site.replicas)
        index, self.site.held = self.site.replicas.index(replica), self.site.held_without(replica)
        del self.site.replicas[index]
        yield f"stop {replica.name} for a restart"
        self.site.replicas.insert(index, replica)
        self.site.held = ()
        yield f"start {replica.name} again"

    def _remove(self, replica):
        """Stops a replica for good, after a drain if it has a route of its own."""
        others = [
            one for one in self.site.replicas_of(replica.service) if one != replica and not one.is_drained
        ]
        own = set(replica.routes).difference(*(one.routes for one in others))
        if not replica.is_drained and any(not best_match(set(replica.routes) - {one}, one) for one in own):
            replica.is_drained = True
            yield f"drain {replica.name}"
        self.site.replicas.remove(replica)
        yield f"stop {replica.name}"

    def shift(self):
        service = self.rng.choice(self.site.replicas).service
        others = [percent for percent in (None, 0, 20, 70, 100) if percent != self.site.splits.get(service)]
        self.site.splits[service] = self.rng.choice(others)
        yield f"set the split of {service} to {self.site.splits[service]}"

    def drain(self):
        """Drains a replica, and then undoes the previous drain."""
        drained = [replica for replica in self.site.replicas if replica.is_drained]
        for replica in [self.rng.choice([one for one in self.site.replicas if not one.is_drained]), *drained]:
            replica.is_drained = not replica.is_drained
            yield f"{'drain' if replica.is_drained else 'undo the drain of'} {replica.name}"

    def change_zone(self):
        replica = self.rng.choice(self.site.replicas_of("shop"))
        replica.zone = LOCAL_ZONE if replica.zone == REMOTE_ZONE else REMOTE_ZONE
        yield f"move {replica.name} to the zone {replica.zone}"

    def _start(self, service, routes, version="v1"):
        self.site.replicas.append(Replica(f"{service}-{next(self.numbers)}", service, routes, version))
        return self.site.replicas[-1]

    def _list(self, replica, route):
        if route not in replica.routes:
            replica.routes.append(route)
            yield f"{replica.name} lists {route}"
        yield from self._claim(replica.service, [route])

    def _claim(self, service, routes):
        if new := [route for route in routes if (service, route) not in self.site.claims]:
            self.site.claims += [(service, route) for route in new]
            yield f"{service} claims {', '.join(new)}"
