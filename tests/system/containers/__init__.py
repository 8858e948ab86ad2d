"""Announcing with a real Docker engine, started here as root: `make verify-containers`, which takes minutes."""
