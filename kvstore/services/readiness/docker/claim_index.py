"""Indexes the route claims of all hosts, so that an announcer visits only those that concern its containers. Pure."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvstore.services.readiness.docker.lineage import Listing, Origin, read_claim

if TYPE_CHECKING:
    from kvstore.client.results import KeyValue

Term = tuple[str, str | Origin]
"""The name of a field of Listing, with a value."""


def terms_of(listings: Iterable[Listing]) -> set[Term]:
    """Returns the services, routes and origins of listings. A claim with none of them is unrelated to the listings."""
    return {
        term
        for service, route, origin in listings
        for term in (("service", service), ("route", route), ("origin", origin))
    }


class ClaimIndex:
    """The valid claims in the store."""

    def __init__(self) -> None:
        self.by_key: dict[str, tuple[Listing, KeyValue]] = {}
        self._keys: dict[Term, set[str]] = {}

    def store(self, key: str, kv: KeyValue | None) -> list[Listing]:
        """Applies a key's entry, or None for a deleted key. Returns the claims that this removes and adds."""
        changed = []
        if key in self.by_key:
            changed.append(self.by_key.pop(key)[0])
            for term in terms_of(changed):
                self._keys[term].remove(key)
                if not self._keys[term]:
                    del self._keys[term]
        if kv is None:
            return changed
        try:
            claim = read_claim(kv.key, kv.value)
        except ValueError:
            return changed
        self.by_key[key] = claim, kv
        for term in terms_of([claim]):
            self._keys.setdefault(term, set()).add(key)
        return [*changed, claim]

    def find(self, terms: Iterable[Term]) -> dict[Listing, KeyValue]:
        """Returns the claims that have any of the terms, oldest first."""
        entries = (self.by_key[key] for term in terms for key in self._keys.get(term, ()))
        return dict(sorted(entries, key=lambda entry: (entry[1].create_revision, entry[0])))

    def of_service(self, service: str) -> list[Listing]:
        """Returns a service's claims, oldest first."""
        return list(self.find([("service", service)]))

    def owner(self, route: str) -> str:
        """Returns the service with the oldest claim to a route, or ""."""
        return next((claim.service for claim in self.find([("route", route)])), "")
