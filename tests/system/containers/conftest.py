"""One engine and one image for all. Collected only where CONTAINERS is set, as `make verify-containers` does."""

import os

import pytest

from tests.system.containers.engine import running_engine
from tests.system.containers.image import build_all
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import require_root
from tools.launcher.routing import environment

collect_ignore_glob = [] if os.environ.get("CONTAINERS") else ["test_*.py"]


@pytest.fixture(scope="session")
def engine():
    require_root("start a Docker engine")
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
