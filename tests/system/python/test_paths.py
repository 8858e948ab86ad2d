"""The Python path of docs/README.md works with the frameworks that the development environment lacks."""

import pytest

from tests.support.paths import new_reader
from tests.system.python.test_frameworks import CELERY_CONFIG, CREATE_CELERY_TABLES

pytestmark = pytest.mark.deep


def test_fastapi(frameworks, tmp_path):
    (tmp_path / "uvicorn").symlink_to(frameworks.programs / "uvicorn")
    with new_reader(tmp_path) as reader:
        reader.follow_python_path("fastapi")
        reader.type("until curl -s localhost:8000 | grep '\"hi\"'; do sleep 0.1; done")


def test_celery(frameworks, tmp_path):
    (tmp_path / "celery").symlink_to(frameworks.programs / "celery")
    (tmp_path / "celeryconfig.py").write_text(CELERY_CONFIG)
    python = frameworks.programs / "python"
    with new_reader(tmp_path) as reader:
        reader.type(f"{python} -c '{CREATE_CELERY_TABLES}'")
        reader.follow_python_path("celery")
        assert "'hi'" in reader.type(f"{python} -c 'import tasks; print(tasks.greet.delay().get(60))'")
