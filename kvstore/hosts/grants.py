"""The permissions of the role presets that hosts use. `kvctl user add --preset` creates the same roles."""

from typing import NamedTuple

from kvstore.catalog.instance import ROOT
from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.services.certificates.records import ROOT as CERTIFICATES_ROOT


class Grant(NamedTuple):
    """A permission on a prefix or on one key. `kind` is "read" or "readwrite"."""

    kind: str
    key: str
    is_prefix: bool = True

    def __str__(self) -> str:
        if not self.key:
            return f"{self.kind} on all keys"
        return f"{self.kind} on the {'prefix' if self.is_prefix else 'key'} {self.key}"


_ROUTER = (Grant("read", ROOT), Grant("read", ROUTES_ROOT))
PRESETS: dict[str, tuple[Grant, ...]] = {
    "announcer": (Grant("readwrite", ROOT), Grant("readwrite", ROUTES_ROOT)),
    "router": _ROUTER,
    "proxy": (*_ROUTER, Grant("readwrite", CERTIFICATES_ROOT)),
    "backup": (Grant("read", ""),),
}
"""The permissions of the role kvstore:NAME, by name."""
