"""What tools/ has generated is up to date."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("file", "tool"),
    [
        ("docs/generated/kvctl.md", "kvctl_page"),
        ("docs/generated/kvstore.md", "kvstore_page"),
        ("docs/generated/python-reference.md", "python_page"),
    ],
)
def test_generated_file_is_up_to_date(file, tool):
    command = [sys.executable, "-m", f"tools.{tool}"]
    made = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert (ROOT / file).read_text() == made.stdout, f"{file} is stale: python -m tools.{tool} > {file}"
