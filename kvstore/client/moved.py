"""Keeps the released names of modules that have moved into subpackages, such as kvstore.client.channel."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_SUBPACKAGES = {
    "transport": "channel connection dial http2 heads stream liveness srv tcp_gateway replies",
    "rpc": "caller callers calls login repeat methods",
    "threads": "background_loop blocking forks greenlets",
}
MOVED = {
    f"kvstore.client.{name}": f"kvstore.client.{package}.{name}"
    for package, names in _SUBPACKAGES.items()
    for name in names.split()
}


class MovedModules:
    """An import hook that resolves a module's former name to the same module object as its current name. The class does
    not derive from importlib.abc, which takes 10 ms to import."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])
