"""The generated pages are up to date."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("file", "tool"),
    [
        ("docs/generated/kvctl.md", "tools.kvctl_page"),
        ("docs/generated/kvstore.md", "tools.kvstore_page"),
        ("docs/generated/metrics.md", "tools.metrics_page"),
        ("docs/generated/python-reference.md", "tools.python_page"),
        ("docs/generated/proxies.md", "tests.support.routing.behavior_page"),
    ],
)
def test_generated_file_is_up_to_date(file, tool):
    command = [sys.executable, "-m", tool]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert (ROOT / file).read_text() == result.stdout, f"{file} is stale: python -m {tool} > {file}"
