"""The console's static files and their security policy, for a member and for `kvctl console`."""

import re
from pathlib import Path
from typing import Final

FILES: Final = Path(__file__).parent / "files"
CONTENT_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_ORIGIN: Final = re.compile(r"https?://[A-Za-z0-9.:\[\]_-]+")


def policy(members: list[str]) -> str:
    """Returns the Content-Security-Policy, which forbids content from other hosts and inline scripts and styles.
    `members` are the origins to which the page may fail over if the member that served it goes down."""
    valid_origins = [origin for origin in members if _ORIGIN.fullmatch(origin)]
    connections = ["'self'", *valid_origins, *(origin.replace("http", "ws", 1) for origin in valid_origins)]
    rules = {
        "default-src": "'none'",
        "script-src": "'self'",
        "style-src": "'self'",
        "img-src": "'self'",
        "connect-src": " ".join(dict.fromkeys(connections)),
        "base-uri": "'none'",
        "form-action": "'none'",
        "frame-ancestors": "'none'",
    }
    return "; ".join(f"{name} {value}" for name, value in rules.items())
