"""Fixtures of the routing tests, which run against both kvstore and etcd unless their module sets STORES."""

import pytest

from tests.support.routing.backends import fleet
from tools.launcher.cluster import running_cluster
from tools.launcher.routing import environment


def pytest_generate_tests(metafunc):
    # The run against etcd doubles a test's duration, and checks the same rule again.
    stores = getattr(metafunc.module, "STORES", ("kvstore", pytest.param("etcd", marks=pytest.mark.deep)))
    if "store" in metafunc.fixturenames:
        metafunc.parametrize("store", stores, indirect=True, scope="module")


@pytest.fixture(scope="module")
def store(request):
    """One store for all tests of a module. Each test uses its own service in it."""
    with running_cluster(request.param) as cluster:
        yield cluster.members[0]


@pytest.fixture
async def env(store, request):
    """A service named after the test, on the module's store."""
    service = request.node.name.partition("[")[0]
    async with environment(service, store.endpoint) as service_env:
        yield service_env


@pytest.fixture
async def backends(env):
    """Instances of the service in the test process."""
    async with fleet(env) as instances:
        yield instances
