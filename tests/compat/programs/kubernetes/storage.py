"""python -m tests.compat.programs.kubernetes.storage FOLDER [--server kvstore|etcd|PATH] [--tests PATTERN]

Runs Kubernetes' own tests of how its API server stores, lists, watches and compacts, each on a new member. FOLDER is
the output directory of build.sh, which is next to this file. Exits with status 1 if a test fails.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.programs import argument_parser
from tools.launcher.programs import clean_environment, program_path

TIMEOUT = "20m"


def run(program, server, tests):
    """Runs a Go test binary. Returns the number of tests that passed, and the names of those that failed."""
    result = subprocess.run(
        [program, "-test.v", f"-test.timeout={TIMEOUT}", f"-test.run={tests}"],
        env={**clean_environment(), "STORE_PROGRAM": server},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    outcomes = re.findall(r"^--- (PASS|FAIL): (\w+)", result.stdout, re.MULTILINE)
    passed = sum(outcome == "PASS" for outcome, _ in outcomes)
    failed = [name for outcome, name in outcomes if outcome == "FAIL"]
    if result.returncode:
        print(result.stdout, file=sys.stderr)
        failed = failed or [f"{program.name} ended with {result.returncode}"]
    return passed, failed


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("folder", metavar="FOLDER", type=Path)
    parser.add_argument("--server", default="kvstore")
    parser.add_argument("--tests", metavar="PATTERN", default="", help="only those whose names match")
    options = parser.parse_args()
    programs = [options.folder.absolute() / name for name in ("store.test", "cache.test")]
    if not all(program.exists() for program in programs):
        build = os.path.relpath(Path(__file__).with_name("build.sh"))
        parser.error(f"the tests are not in {options.folder}; this builds them: {build} {options.folder}")
    results = [run(program, program_path(options.server), options.tests) for program in programs]
    failed = [name for _, names in results for name in names]
    passed = sum(count for count, _ in results)
    print(f"{passed} passed, {len(failed)} failed", *failed)
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
