"""Pages outside the JSON gateway. Independent of the HTTP library."""

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

JSON = "application/json"
TEXT = "text/plain; charset=utf-8"
HTML = "text/html; charset=utf-8"
CONSOLE = "/console"
"""The path to which browsers that request / are redirected, if the console is enabled."""

Query = Mapping[str, Sequence[str]]
"""The query parameters of a request: all values, by name."""


@dataclass(frozen=True)
class Page:
    body: str
    status: int = 200
    content_type: str = TEXT
    headers: Mapping[str, str] = field(default_factory=dict)


PageHandler = Callable[[Query], Awaitable[Page]]


@dataclass(frozen=True)
class Route:
    """Answers GET and HEAD of exactly this path."""

    path: str
    handler: PageHandler


def json_page(value: object, status: int = 200) -> Page:
    return Page(json.dumps(value, separators=(",", ":")), status, JSON)
