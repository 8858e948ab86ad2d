"""A server, and a client to it: test modules are about what they do, not about how they start."""

import pytest

from kvstore.client import Client
from tests.support.servers import SERVERS
from tools.launcher.cluster import running_cluster


@pytest.fixture(scope="module", params=SERVERS)
def cluster(request):
    """Servers of each kind, one after the other. CLUSTER in a test module: the arguments of running_cluster()."""
    with running_cluster(request.param, **getattr(request.module, "CLUSTER", {})) as running:
        yield running


@pytest.fixture
def restored(cluster):
    """All members run again after the test."""
    yield
    cluster.revive()


@pytest.fixture
async def client(cluster):
    """The store is empty."""
    async with Client(cluster.endpoints) as made:
        await made.delete("", prefix=True)
        yield made


@pytest.fixture
def endpoint(cluster):
    return cluster.endpoints[0]
