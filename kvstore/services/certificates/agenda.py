"""The queue of sites whose next step is planned. Pure. Times are in milliseconds of Unix time."""

import heapq

from kvstore.services.certificates.records import Site


class Agenda:
    """Holds each site at most once, and returns the due sites by rank. Operations take amortized logarithmic time."""

    def __init__(self) -> None:
        self._plans: dict[Site, tuple[int, int]] = {}  # the time and the rank
        # A heap entry that differs from the site's plan is stale, and is skipped.
        self._waiting: list[tuple[int, int, Site]] = []  # by time
        self._due: list[tuple[int, int, Site]] = []  # by rank

    def put(self, site: Site, at_ms: int, rank: int) -> None:
        self._plans[site] = at_ms, rank
        heapq.heappush(self._waiting, (at_ms, rank, site))
        if len(self._waiting) + len(self._due) > 2 * len(self._plans):
            self._waiting, self._due = sorted((*plan, site) for site, plan in self._plans.items()), []

    def discard(self, site: Site) -> None:
        self._plans.pop(site, None)

    def pop(self, now_ms: int) -> Site | None:
        """Removes and returns the due site with the lowest rank, or returns None if no site is due."""
        while self._waiting and self._waiting[0][0] <= now_ms:
            at_ms, rank, site = heapq.heappop(self._waiting)
            heapq.heappush(self._due, (rank, at_ms, site))
        while self._due:
            rank, at_ms, site = heapq.heappop(self._due)
            if self._plans.get(site) == (at_ms, rank):
                del self._plans[site]
                return site
        return None

    @property
    def next_ms(self) -> float:
        """The earliest time at which another site may become due."""
        return self._waiting[0][0] if self._waiting else float("inf")
