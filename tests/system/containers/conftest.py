"""Fixtures that share one Docker engine and one image among all tests. The tests are collected only if CONTAINERS is
set, as it is in `make verify-containers`."""

import os
from pathlib import Path

import pytest

from tests.system.containers.engine import running_engine
from tests.system.containers.image import build_all
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import require_root
from tools.launcher.routing import environment

collect_ignore_glob = [] if os.environ.get("CONTAINERS") else ["test_*.py"]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """With `--dist loadgroup`, keeps the tests that share an engine in one worker, because each engine builds the
    image."""
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(
                pytest.mark.xdist_group("engine" if "engine" in item.fixturenames else item.path.stem)
            )


@pytest.fixture(scope="session")
def engine():
    require_root("start a Docker engine")
    with running_engine() as docker_engine:
        build_all(docker_engine)
        yield docker_engine


@pytest.fixture
def clean_engine(engine):
    """An engine without containers. The test's containers are removed afterward."""
    yield engine
    engine.clear()


@pytest.fixture(scope="session")
def store():
    with running_cluster() as cluster:
        yield cluster.members[0]


@pytest.fixture
async def env(store, request):
    """An environment whose service is named after the test."""
    async with environment(request.node.name.partition("[")[0], store.endpoint) as service_environment:
        yield service_environment
