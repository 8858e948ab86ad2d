"""The note that an announcer leaves in a route's claim (routes.py) when the route's last command has crashed. Pure.

Value:  {"version":1,"crash":{"instance":"a","host":"machine-7","reason":"the command exited with status 1"}}

The instance itself is withdrawn, as after a deliberate stop, so only this note lets `kvctl status` tell the two apart.
The note ends with the claim, or when an instance that lists the route becomes ready. Routers ignore it.
"""

import json
from typing import Any, NamedTuple

from kvstore.catalog.routes import CLAIM_VALUE


class Crash(NamedTuple):
    """How the command of an instance has ended."""

    instance: str  # its ID
    host: str
    reason: str


def read_crash(claim_value: bytes) -> Crash | None:
    """Returns the note in a claim's value, or None if there is no valid one."""
    match _fields(claim_value).get("crash"):
        case {"instance": str(instance), "host": str(host), "reason": str(reason)}:
            return Crash(instance, host, reason)
    return None


def with_crash(claim_value: bytes, crash: Crash | None) -> bytes:
    """Returns a claim's value with this note, or without a note. Its other fields are kept."""
    fields = {name: value for name, value in _fields(claim_value).items() if name != "crash"}
    if crash is not None:
        fields["crash"] = crash._asdict()
    return json.dumps(fields, separators=(",", ":")).encode()


def _fields(claim_value: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(claim_value)
    except ValueError, RecursionError:  # Any client may have written the claim.
        fields = None
    return fields if isinstance(fields, dict) else json.loads(CLAIM_VALUE)
