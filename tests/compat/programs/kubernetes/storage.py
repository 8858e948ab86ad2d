"""python -m tests.compat.programs.kubernetes.storage FOLDER [--server kvstore|etcd|PATH] [--tests PATTERN]

Kubernetes' own tests of how its API server stores, lists, watches and compacts, each on a new member of the store.
FOLDER is where build.sh, beside this file, has made them. Ends with 1 if one fails.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.programs import argument_parser
from tools.launcher.programs import clean_environment, program_path

LIMIT = "20m"


def run(program, server, tests):
    """How many tests passed, and the names of those that failed."""
    done = subprocess.run(
        [program, "-test.v", f"-test.timeout={LIMIT}", f"-test.run={tests}"],
        env={**clean_environment(), "STORE_PROGRAM": server},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    ended = re.findall(r"^--- (PASS|FAIL): (\w+)", done.stdout, re.MULTILINE)
    passed = sum(how == "PASS" for how, _ in ended)
    failed = [name for how, name in ended if how == "FAIL"]
    if done.returncode:
        print(done.stdout, file=sys.stderr)
        failed = failed or [f"{program.name} ended with {done.returncode}"]
    return passed, failed


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("folder", metavar="FOLDER", type=Path)
    parser.add_argument("--server", default="kvstore")
    parser.add_argument("--tests", metavar="PATTERN", default="", help="only those whose names match")
    given = parser.parse_args()
    programs = [given.folder.absolute() / name for name in ("store.test", "cache.test")]
    if not all(program.exists() for program in programs):
        build = os.path.relpath(Path(__file__).with_name("build.sh"))
        parser.error(f"the tests are not in {given.folder}; this builds them: {build} {given.folder}")
    results = [run(program, program_path(given.server), given.tests) for program in programs]
    failed = [name for _, names in results for name in names]
    passed = sum(count for count, _ in results)
    print(f"{passed} passed, {len(failed)} failed", *failed)
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
