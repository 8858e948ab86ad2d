"""An etcd-compatible coordination store. Applications use kvstore.client, kvstore.discovery and kvstore.testing."""


def __getattr__(name: str) -> str:
    """Loads `__version__` on first use, because the storage process imports this package and must stay small."""
    if name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from kvstore.version import VERSION

    return VERSION
