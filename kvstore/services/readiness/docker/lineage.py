"""Relates containers to the route claims of their predecessors. Pure.

A container's *origin* is what stays the same when the container is recreated: its host, and its Compose project and
service or else its name. The announcer records the origin in each claim that one of its containers lists.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

from kvstore.catalog.routes import parse_claim


class Origin(NamedTuple):
    host: str = ""
    project: str = ""
    name: str = ""


class Listing(NamedTuple):
    """A route that a container lists for a service, or a claim to a route. An unknown origin has empty fields."""

    service: str
    route: str
    origin: Origin


def claim_value(origin: Origin) -> bytes:
    return json.dumps({"version": 1, "origin": origin._asdict()}, separators=(",", ":")).encode()


def read_claim(key: bytes, value: bytes) -> Listing:
    """Parses a stored claim. Raises ValueError if its key is invalid."""
    claim = parse_claim(key, 0)
    try:
        fields = json.loads(value)["origin"]
        origin = Origin(*(str(fields[name]) for name in Origin._fields))
    except ValueError, LookupError, TypeError, RecursionError:
        origin = Origin()
    return Listing(claim.service, str(claim.route), origin)


def superseded(claims: Sequence[Listing], listed: Sequence[Listing]) -> list[Listing]:
    """Returns the claims that predecessors of the running containers, which list `listed`, have left behind.

    A claim is superseded only when the successor has claims to all its own routes, so that no route disappears briefly.
    """
    claimed = {(claim.service, claim.route) for claim in claims}
    wanted = {(listing.service, listing.route) for listing in listed}
    waiting = {listing.origin for listing in listed if (listing.service, listing.route) not in claimed}
    successors = {listing.origin for listing in listed} - waiting
    # Adding or removing www. renames the service but not the site, even if the new container has another name.
    sites = {(service.removeprefix("www."), route) for service, route in wanted & claimed}

    return [
        claim
        for claim in claims
        if (claim.service, claim.route) not in wanted
        and (claim.origin in successors or (claim.service.removeprefix("www."), claim.route) in sites)
    ]


def inherits(listing: Listing, claim: Listing) -> bool:
    """Returns whether the container with this listing is a successor of the claim's container."""
    is_same_site = listing.service.removeprefix("www.") == claim.service.removeprefix("www.")
    return is_same_site or listing.origin == claim.origin
