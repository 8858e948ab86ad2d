"""The version of kvstore, and the etcd release that it reports to clients.

ETCD_VERSION is the newest release whose API kvstore serves. etcd's Go client can reject a server that is two minor
versions behind it, and other clients use the version to enable features. They parse it as plain semver, so it has no
suffix. CLUSTER_VERSION also describes the snapshots, and stays at 3.5 so that etcd 3.5 restores them.

COMPILED is true if the hot path was compiled to C (setup.py).
"""

from importlib.util import find_spec

VERSION = "0.10.0"
ETCD_VERSION = "3.7.1"
CLUSTER_VERSION = "3.5.0"
_spec = find_spec("kvstore.rpc")
COMPILED = _spec is not None and not str(_spec.origin).endswith(".py")
