"""kvstore is an etcd-compatible store that routes traffic to containers as soon as they are ready.

Applications use kvstore.client, kvstore.discovery and kvstore.testing."""

import sys

lazy from kvstore.version import VERSION


def __getattr__(name: str) -> str:
    """Loads `__version__` on first use, because the storage process imports this package and must stay small."""
    if name == "Client":
        advice = "use `from kvstore.client.sync import Client`, or `from kvstore.client import Client` with asyncio"
        # An import statement discards the message of an AttributeError, and hasattr() accepts no other exception.
        importer = sys._getframe().f_back
        if importer is not None and importer.f_code.co_name == "_handle_fromlist":
            raise ImportError(f"cannot import name {name!r} from {__name__!r}: {advice}", name=__name__)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}: {advice}")
    if name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    return VERSION
