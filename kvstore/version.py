"""The version of kvstore, and the etcd release that it reports to clients.

ETCD_VERSION is the newest 3.5 release that kvstore is tested against. Clients use this version to enable features:
Kubernetes requests progress notifications from 3.5.13 and later, and kubeadm 1.34 requires 3.5.24. Clients parse the
version as plain semver, so it has no suffix. COMPILED is true if the hot path was compiled to C (setup.py).
"""

from __future__ import annotations

from importlib.util import find_spec

VERSION = "0.6.0"
ETCD_VERSION = "3.5.30"
CLUSTER_VERSION = "3.5.0"
_spec = find_spec("kvstore.rpc")
COMPILED = _spec is not None and not str(_spec.origin).endswith(".py")
