"""Describes the candidates of a route (candidates.py) for `kvctl status` and `kvctl services`. Pure."""

from dataclasses import dataclass

from kvstore.catalog.candidates import Candidates


@dataclass(frozen=True)
class RouteAccess:
    """How a private route is protected. It names no address and no password."""

    kind: str  # as RouteRules.kind
    is_stored: bool  # whether only the stored rules keep the route private

    def __str__(self) -> str:
        return f"private ({'stored ' * self.is_stored}{self.kind})"


def access_of(chosen: Candidates) -> RouteAccess | None:
    """Returns how a route is protected, or None if it is public."""
    rules = chosen.rules
    return None if rules is None else RouteAccess(rules.kind, rules.is_stored)


def percentages(chosen: Candidates) -> dict[str, float]:
    """Returns the percentage of a route's requests that each receiver gets, by ID."""
    return {instance_id: round(100 * fraction, 2) for instance_id, fraction in chosen.fractions.items()}


def format_percent(percent: float) -> str:
    """Formats a percentage for a table. Weights are integers, so a split of 10% gives 9.86%, which is shown as 10%."""
    return f"{percent:.0f}%" if 1 <= percent <= 99 else f"{percent:g}%"
