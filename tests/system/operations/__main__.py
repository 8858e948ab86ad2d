"""Takes seeded walks over an operator's actions on real hosts, and checks the cluster after each step. Needs root."""

import argparse
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.compat.released.secure_cluster import ROOT, export
from tests.system.operations.steps import plan
from tools.launcher.hosts import OWN_NAMESPACES, require_namespaces
from tools.launcher.programs import MissingRequirement


@dataclass(frozen=True)
class Outcome:
    has_passed: bool
    report: str


def run_seed(seed: int, steps: int, directory: Path, tree: Path = ROOT) -> Outcome:
    """Takes one walk in a new directory, with the product in `tree`. The directory is kept if the walk fails."""
    directory.mkdir()
    started = time.monotonic()
    command = [
        *OWN_NAMESPACES,
        sys.executable,
        "-m",
        f"{__package__}.walk",
        tree,
        directory,
        str(seed),
        str(steps),
    ]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    summary = f"seed {seed}, {time.monotonic() - started:.0f} s: {(result.stdout or result.stderr).strip()}"
    if result.returncode == 0:
        shutil.rmtree(directory)
        return Outcome(True, summary)
    commands = "".join(path.read_text() for path in directory.glob("commands.sh"))
    return Outcome(
        False, f"FAILED {summary}\n\n{commands}\n# The logs and data of the hosts are in {directory}.\n"
    )


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    parser.add_argument("--steps", type=int, default=15, help="the length of each walk (default: 15)")
    parser.add_argument("--jobs", type=int, default=1, help="the number of concurrent walks (default: 1)")
    parser.add_argument("--commit", help="run the hosts and kvctl of this commit instead of the working tree")
    parser.add_argument("--keep-going", action="store_true", help="start further seeds after one has failed")
    parser.add_argument("--plan", action="store_true", help="print the steps instead of taking them")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    if arguments.plan:
        for seed in seeds:
            print(f"seed {seed}:", *plan(seed, arguments.steps), sep="\n  ")
        return 0
    try:
        require_namespaces()
    except MissingRequirement as error:
        sys.exit(str(error))
    directory = Path(tempfile.mkdtemp(prefix="walk-"))
    directory.chmod(0o755)  # The proxy runs as another user, who must be able to read an exported commit.
    tree = export(arguments.commit, directory / "tree") if arguments.commit else ROOT
    passed, has_failed = [], threading.Event()

    def run(seed: int) -> None:
        if arguments.keep_going or not has_failed.is_set():
            outcome = run_seed(seed, arguments.steps, directory / str(seed), tree)
            print(outcome.report, flush=True)
            if outcome.has_passed:
                passed.append(seed)
            else:
                has_failed.set()

    with ThreadPoolExecutor(arguments.jobs) as pool:
        list(pool.map(run, seeds))
    print(f"{len(passed)} of {len(seeds)} seeds passed")
    if has_failed.is_set():
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
