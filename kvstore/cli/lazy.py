"""Modules that are imported only when a command runs, which makes --help and shell completion twice as fast."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__all__ = [
    "archives",
    "changes_pb",
    "etcd_files",
    "methods",
    "output",
    "pb",
    "quota_pb",
    "requests",
    "restoring",
]

if TYPE_CHECKING:
    from kvstore.backup import archive as archives
    from kvstore.backup import restore as restoring
    from kvstore.cli import output
    from kvstore.client import requests
    from kvstore.client.rpc import methods
    from kvstore.etcd_db import status as etcd_files
    from kvstore.pb import changes_pb2 as changes_pb
    from kvstore.pb import etcdserverpb_pb2 as pb
    from kvstore.pb import quota_pb2 as quota_pb
else:

    class Lazy:
        def __init__(self, name: str) -> None:
            self._name = name

        def __getattr__(self, attribute: str) -> Any:
            return getattr(importlib.import_module(self._name), attribute)

    archives, restoring = (Lazy(f"kvstore.backup.{name}") for name in ("archive", "restore"))
    etcd_files, output = Lazy("kvstore.etcd_db.status"), Lazy("kvstore.cli.output")
    methods, requests = Lazy("kvstore.client.rpc.methods"), Lazy("kvstore.client.requests")
    changes_pb, pb, quota_pb = (
        Lazy(f"kvstore.pb.{name}_pb2") for name in ("changes", "etcdserverpb", "quota")
    )
