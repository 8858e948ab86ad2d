"""Builds the client-only wheel, and installs it into new environments outside the checkout."""

import subprocess
import sys

import pytest

from tests.system.installed import as_repository, copy_tracked
from tests.system.python.environments import PIP, Environment


@pytest.fixture(scope="session")
def repository(tmp_path_factory):
    """A git repository with a copy of the working tree."""
    directory = tmp_path_factory.mktemp("repository")
    copy_tracked(directory)
    as_repository(directory)
    return directory


@pytest.fixture(scope="session")
def client_wheel(repository, tmp_path_factory):
    """The wheel, built from the source distribution as `python -m build` does."""
    directory, sources = tmp_path_factory.mktemp("dist"), tmp_path_factory.mktemp("sdist")
    build_sdist = "import sys, setuptools.build_meta as backend; backend.build_sdist(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build_sdist, sources], cwd=repository / "deploy/client", check=True)
    assert not (repository / "deploy/kvstore").exists()
    build = ["wheel", "--no-deps", "--wheel-dir", directory, *sources.iterdir()]
    subprocess.run([sys.executable, *PIP, *build], check=True)
    (wheel,) = directory.iterdir()
    return wheel


@pytest.fixture(scope="session")
def frameworks(client_wheel, tmp_path_factory):
    """An environment with the client and the application servers."""
    packages = ("celery", "django", "fastapi", "freezegun", "gevent", "gunicorn", "sqlalchemy", "uvicorn")
    return Environment(tmp_path_factory.mktemp("frameworks"), client_wheel, "httpx", "msgspec", *packages)
