"""Provides the cluster and client fixtures of the conformance tests."""

import pytest

from kvstore.client import Client
from tests.support.servers import SERVERS
from tools.launcher.cluster import running_cluster


@pytest.fixture(scope="module", params=SERVERS)
def cluster(request):
    """Yields a cluster of each server in SERVERS. A test module can set CLUSTER to the keyword arguments of
    running_cluster()."""
    with running_cluster(request.param, **getattr(request.module, "CLUSTER", {})) as running:
        yield running


@pytest.fixture
def restored(cluster):
    """Restarts or resumes all members after the test."""
    yield
    cluster.revive()


@pytest.fixture
async def client(cluster):
    """Yields a client of an empty store."""
    async with Client(cluster.endpoints) as client:
        await client.delete("", prefix=True)
        yield client


@pytest.fixture
def endpoint(cluster):
    return cluster.endpoints[0]
