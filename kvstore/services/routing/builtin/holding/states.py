"""The states of a route, and the decision to forward, hold or reject one of its requests. Pure."""

from __future__ import annotations

from typing import Final

RECONNECT_S: Final = 1.0
"""The seconds after which a held request is routed again if its gap may end without an update. An application can
restart between two health checks, and no update reports that a starting instance has failed."""


class RouteState:
    """The state that a route has had since the time `since`."""

    def __init__(self, since: float) -> None:
        self.since = since


class Serving(RouteState):
    """The route has a candidate."""


class Empty(RouteState):
    """The route has no candidate."""


class Restarting(Empty):
    """The route has lost instances that listed no covering route. They were a separate application, whose requests
    must not go to the instances of a covering route."""

    def __init__(self, since: float, instance_ids: set[str]) -> None:
        super().__init__(since)
        self.instance_ids = instance_ids

    def is_over(self, held_since: float | None, hold_s: float, now: float) -> bool:
        """Returns whether a request may go to the covering route. Its wait may have begun before this state, because
        a crashed instance refuses connections before it is deregistered."""
        return now >= (self.since if held_since is None else min(self.since, held_since)) + hold_s


class Replaced(Empty):
    """The route was Restarting, but has since been left to a covering route."""


class Refusing(RouteState):
    """The route's candidates accept no connection, and are worth another attempt after `retry_s`."""

    def __init__(self, since: float, retry_s: float = RECONNECT_S) -> None:
        super().__init__(since)
        self.retry_s = retry_s


class Covered(RouteState):
    """The candidates list only a covering route, but a successor is about to serve the route itself."""


class Moved(RouteState):
    """The route has lost or changed its owner."""


class Gap:
    """Why a request cannot be forwarded now. `status` and `text` are its response unless it is held."""

    def __init__(self, status: int, text: str, state: RouteState | None, detail: str = "") -> None:
        self.status = status
        self.text = text
        self.state = state  # None if no route matches
        self.detail = detail  # logged if the request fails


class Forward:
    """The request goes to the instances that match it now."""


class Hold:
    """The request is routed again after an update, and at the latest at the time `until`."""

    def __init__(self, until: float) -> None:
        self.until = until


class Reject:
    """The request gets the response of its Gap."""


def decide(
    state: RouteState | None, moved: Moved | None, held_since: float, hold_s: float, now: float
) -> Forward | Hold | Reject:
    """Decides what happens to a request that first had to wait at `held_since`. Neither a gap nor a request's wait
    lasts longer than `hold_s`. If the route has `moved`, its gap began no earlier than under its previous owner."""
    if state is None:
        return Reject()
    if isinstance(state, Serving) or (
        isinstance(state, Restarting) and state.is_over(held_since, hold_s, now)
    ):
        return Forward()
    since = state.since if moved is None or isinstance(state, Covered) else max(state.since, moved.since)
    until = min(since, held_since) + hold_s
    if now >= until:
        return Forward() if isinstance(state, Covered) else Reject()
    if isinstance(state, Empty):
        return Hold(until)
    return Hold(min(until, now + (state.retry_s if isinstance(state, Refusing) else RECONNECT_S)))
