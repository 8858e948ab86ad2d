"""The servers that conformance tests run against.

TEST_SERVERS selects them: `make test` sets it to kvstore, and /opt/etcd-3.4/etcd would test another etcd.
"""

import os

SERVERS = [name for name in os.environ.get("TEST_SERVERS", "etcd,kvstore").split(",") if name]
