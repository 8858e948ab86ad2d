"""The rows of the report. Pure."""

import shlex
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from kvstore.catalog.route_summary import RouteAccess

SERVED, NOT_SERVED, REMOVED, UNKNOWN = "served", "not served", "removed", "unknown"
SECTIONS = ("parts", "sites", "services", "containers")


class Problem(NamedTuple):
    """A reason for which the report fails."""

    text: str
    subject: str = ""  # the instance or container that the text is about, as Facts.name() returns it

    def __str__(self) -> str:
        return f"{self.subject}: {self.text}" if self.subject else self.text


@dataclass(frozen=True)
class Traffic:
    """The recent requests of a site's service at this host's proxy."""

    service: str
    seconds: int
    requests: int
    failed: int
    cause: str


@dataclass
class Entry:
    """One row of the report."""

    name: str
    state: str
    summary: str = ""
    problems: list[Problem] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    traffic: Traffic | None = None
    access: RouteAccess | None = None  # None unless the entry is a private site
    shares: dict[str, float] = field(default_factory=dict)  # percentages of the requests, by instance ID

    def fail(self, text: str) -> None:
        self.state = NOT_SERVED
        self.problems.append(Problem(text))

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"problems": [*map(str, self.problems)]}


def release_command(route: str) -> str:
    return f"kvctl services release {shlex.quote(route)}"
