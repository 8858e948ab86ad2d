"""The same seed gives the same trace, under any PYTHONHASHSEED."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.deep


@pytest.mark.parametrize(("check", "seeds"), [("simulation", 30), ("whole_member", 3)])
def test_the_same_seeds_give_the_same_traces(check, seeds):
    command = [sys.executable, "-m", "tests.verification", check, "--seeds", str(seeds), "--hash"]
    hashes = []
    for hash_seed in ("0", "0", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
        hashes.append([line for line in done.stdout.splitlines() if line.startswith("seed ")])
        assert ", 0 violations in " in done.stdout.splitlines()[-1]
    assert hashes[0] == hashes[1] == hashes[2]
    assert len(set(hashes[0])) == seeds
