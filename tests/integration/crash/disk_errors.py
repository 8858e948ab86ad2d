"""Lets each write and each sync of a real member fail, one at a time, and checks what it does.

A member starts on an empty directory, answers puts, and compacts. One of the calls that change its files fails: it
stops with an error that names the file and says what to do. Then it is started again, on a disk that works, and must
have every put that it had acknowledged.

  python -m tests.integration.crash.disk_errors                       all of them; minutes
  python -m tests.integration.crash.disk_errors --kind sync --every 5

The calls are made to fail by failing_disk.c, so a C compiler is needed. Exit status 1 at a violation.
"""

import contextlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import grpc

from tests.support.forked import preload, start_forked
from tests.support.programs import argument_parser
from tools.launcher.cluster import new_member

KINDS = {"full": "No space left on device", "write": "Input/output error", "sync": "Input/output error"}
"""The kinds of failing_disk.c, and what the system says."""
PUTS = 12
START_LIMIT_S, STOP_LIMIT_S = 60.0, 5.0


class Trials:
    """Runs a member on an empty directory, again and again."""

    def __init__(self, member, folder):
        self._member = member
        self._count = folder / "count"
        self._acknowledged = self._calls_served = self._fail_at = 0

    def run(self, kind, fail_at):
        """fail_at: the number of the call that fails; 0: none. Returns how many calls could have failed, what is wrong,
        and what the member said."""
        data = self._member.data_dir
        shutil.rmtree(data, ignore_errors=True)
        self._count.write_bytes(bytes(8))
        self._acknowledged, self._calls_served, self._fail_at = 0, 0, fail_at
        status, output, _ = self._live(
            self._write,
            FAIL_COUNT=str(self._count),
            FAIL_FOLDER=str(data),
            FAIL_KIND=kind,
            FAIL_AT=str(fail_at),
        )
        calls, done, problem = self._calls(), self._acknowledged, ""
        if not fail_at or calls < fail_at:
            return calls, "" if done == PUTS and status is None else "it fails on a good disk", output
        if status is not None:
            problem = self._complaint(status, output, kind)
        elif self._calls_served >= fail_at:
            problem = "it goes on"  # what it has acknowledged may be lost in a power cut
        status, later, found = self._live(self._read)
        if status is not None or found is None or found < done:
            return calls, f"after the next start {found} of {done} puts are there", later
        return calls, problem, output

    def _live(self, work, **environment):
        """Starts the member, does the work with it, and stops it. Returns its status (None: it went on until then), its
        output, and how many puts it has; None if it did not serve."""
        member, puts = self._member, None
        member.log_path.write_bytes(b"")
        member.start(**environment)
        with contextlib.suppress(AssertionError):  # it has ended
            member.wait_output("ready to serve client requests", START_LIMIT_S)
            puts = work(member.calls)
        status = member.stop()
        return None if status == -signal.SIGTERM else status, member.log_tail(), puts

    def _complaint(self, status, output, kind):
        words = next((line for line in reversed(output.splitlines()) if '"fatal"' in line), "")
        if status != 1:
            return "it did not end by itself"
        if "Traceback" in output or "internal error" in output:
            return "it shows a traceback"
        if KINDS[kind] not in words:
            return "its last words do not say what the system said"
        if str(self._member.data_dir) not in words:
            return "its last words do not name the file"
        if "; " not in words:
            return "its last words do not say what to do"
        return ""

    def _write(self, calls):
        with contextlib.suppress(grpc.RpcError):
            for number in range(PUTS):
                calls.put(b"k%d" % number, b"v%d" % number * 50, timeout_s=20)
                self._acknowledged += 1
                if number == PUTS // 2:
                    calls.compact(3)  # stores the changes in the database, too
            self._calls_served = self._calls()
            end = time.monotonic() + STOP_LIMIT_S
            while self._calls_served >= self._fail_at > 0 and time.monotonic() < end:
                calls.put(b"more", b"")  # until it has stopped
        return self._acknowledged

    def _calls(self):
        """How many calls could have failed so far."""
        return int.from_bytes(self._count.read_bytes(), sys.byteorder)

    def _read(self, calls):
        """Returns how many puts are there, from the first on."""
        for number in range(PUTS):
            found = calls.range(b"k%d" % number, timeout_s=20).kvs
            if not found or found[0].value != b"v%d" % number * 50:
                return number
        return PUTS


def build(folder):
    """Compiles failing_disk.c."""
    library = folder / "failing_disk.so"
    source = Path(__file__).with_name("failing_disk.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl"], check=True)
    return library


def search(kinds, first, every, verbose):
    """Returns how many calls failed, and the number of violations."""
    tried = violations = 0
    with tempfile.TemporaryDirectory(prefix="kvstore-disk-") as name:
        folder = Path(name)
        member = new_member("default", folder)
        # Its name may not begin as that of the data directory, whose files fail.
        member.log_path = folder / "log"
        preload(build(folder))
        start_forked(member, "kvstore")
        trials = Trials(member, folder)
        for kind in kinds:
            number = first
            while True:
                calls, problem, said = trials.run(kind, number)
                if calls < number:
                    print(f"{kind}: {calls} calls", flush=True)
                    break
                tried += 1
                violations += bool(problem)
                if problem or verbose:
                    last = said.strip().rpartition("\n")[2][:900]
                    print(f"{kind} {number}: {problem or 'right'}\n  {last}", flush=True)
                number += every
    return tried, violations


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--kind", nargs="+", choices=list(KINDS), default=list(KINDS))
    parser.add_argument("--first", type=int, default=1, metavar="N", help="the first call that fails")
    parser.add_argument(
        "--every", type=int, default=1, metavar="N", help="only every Nth call (default: each)"
    )
    parser.add_argument("--verbose", action="store_true", help="also print what went right")
    options = parser.parse_args()
    started = time.monotonic()
    tried, violations = search(options.kind, options.first, options.every, options.verbose)
    print(f"{tried} calls failed, {violations} violations in {time.monotonic() - started:.0f} s")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
