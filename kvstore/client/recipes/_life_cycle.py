"""The life cycle that views, instance lists, announcements and jobs share."""

from typing import Literal, NamedTuple


class LifeStatus(NamedTuple):
    """The present state of a view, instance list, announcement or job. While `state` is "retrying", `error` holds the
    cause."""

    state: Literal["starting", "running", "retrying", "stopped"]
    error: Exception | None = None
