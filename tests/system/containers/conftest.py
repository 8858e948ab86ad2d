"""One engine and one image for all. Collected only where CONTAINERS is set, as `make verify-containers` does."""

import os

import pytest

from tests.support.members import running_cluster
from tests.support.routing.programs import environment
from tests.system.containers.engine import running_engine
from tests.system.containers.image import build_all

collect_ignore_glob = [] if os.environ.get("CONTAINERS") else ["test_*.py"]


@pytest.fixture(scope="session")
def engine():
    if os.geteuid() != 0:
        if os.environ.get("CI"):
            pytest.fail("a Docker engine is started as root, and CI is set", pytrace=False)
        pytest.skip("a Docker engine is started as root")
    with running_engine() as made:
        build_all(made)
        yield made


@pytest.fixture
def cleared(engine):
    """An engine without containers. Those of the test are removed afterwards."""
    yield engine
    engine.clear()


@pytest.fixture(scope="session")
def store():
    with running_cluster() as cluster:
        yield cluster.members[0]


@pytest.fixture
async def env(store, request):
    """A service named after the test."""
    async with environment(request.node.name.partition("[")[0], store.endpoint) as made:
        yield made
