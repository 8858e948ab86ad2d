"""Makes each write and each sync of a real member fail, one at a time, and checks how the member reacts.

A member starts on an empty directory, serves puts, and compacts. When a system call that changes its files fails, the
member must exit with an error that names the file and says what to do. The member is then restarted on a working disk,
and must have every put that it acknowledged.

  python -m tests.integration.crash.disk_errors                       (all calls; takes minutes)
  python -m tests.integration.crash.disk_errors --kind sync --every 5

failing_disk.c injects the failures, so a C compiler is needed. The exit status is 1 if there is a violation.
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
from tools.launcher.process import ProgramFailed

ERROR_MESSAGES = {
    "full": "No space left on device",
    "write": "Input/output error",
    "sync": "Input/output error",
}
"""Maps each kind of fault in failing_disk.c to the operating system's error message."""
HARMLESS_WARNING = "cannot save the list of members"
"""The member may keep running if the only failed call caused this warning, because that file holds no writes."""
PUTS = 12
START_LIMIT_S, STOP_LIMIT_S = 60.0, 5.0


def key_of(number):
    """Returns the key of a put. Every third key has a long common prefix."""
    return (b"k" if number % 3 else b"k" * 600) + b"%d" % number


class Trials:
    """Runs a member repeatedly, each time on an empty data directory and with one failing system call."""

    def __init__(self, member, folder):
        self._member = member
        self._count_file = folder / "count"
        self._acknowledged = self._syscalls_after_puts = self._fail_at = 0

    def run(self, kind, fail_at):
        """Runs one trial in which system call number `fail_at` fails (0 for no failure).

        Returns the number of calls that could have failed, a description of the violation ("" if there is none), and
        the member's output."""
        data = self._member.data_dir
        shutil.rmtree(data, ignore_errors=True)
        self._count_file.write_bytes(bytes(8))
        self._acknowledged, self._syscalls_after_puts, self._fail_at = 0, 0, fail_at
        status, output, _ = self._run_member(
            self._write,
            FAIL_COUNT=str(self._count_file),
            FAIL_FOLDER=str(data),
            FAIL_KIND=kind,
            FAIL_AT=str(fail_at),
        )
        calls, acknowledged, problem = self._syscall_count(), self._acknowledged, ""
        if not calls:
            return calls, "no system call was intercepted", output
        if not fail_at or calls < fail_at:
            return calls, "" if acknowledged == PUTS and status is None else "failure without a fault", output
        if status is not None:
            problem = self._check_exit(status, output, kind)
        elif self._syscalls_after_puts >= fail_at and not (kind != "full" and HARMLESS_WARNING in output):
            problem = "the member kept running"  # acknowledged writes could be lost in a power failure
        status, restart_output, recovered_puts = self._run_member(self._read)
        if status is not None or recovered_puts is None or recovered_puts < acknowledged:
            return calls, f"{recovered_puts} of {acknowledged} puts survived the restart", restart_output
        return calls, problem, output

    def _run_member(self, work, **environment):
        """Starts the member, calls `work`, and stops the member.

        Returns the exit status (None if the member ran until it was stopped), the member's output, and the number of
        puts that `work` returned (None if the member never became ready)."""
        member, puts = self._member, None
        member.log_path.write_bytes(b"")
        member.start(**environment)
        with contextlib.suppress(ProgramFailed):  # the member exited before it was ready
            member.wait_output("ready to serve client requests", START_LIMIT_S)
            puts = work(member.calls)
        status = member.stop()
        return None if status == -signal.SIGTERM else status, member.log_tail(), puts

    def _check_exit(self, status, output, kind):
        """Returns what is wrong with the member's exit status or fatal log line, or "" if both are as expected."""
        fatal_line = next((line for line in reversed(output.splitlines()) if '"fatal"' in line), "")
        if status != 1:
            return "the member did not exit with status 1"
        if "Traceback" in output or "internal error" in output:
            return "the member logged a traceback"
        if ERROR_MESSAGES[kind] not in fatal_line:
            return "the fatal log line lacks the operating system's error"
        if str(self._member.data_dir) not in fatal_line:
            return "the fatal log line does not name the file"
        if "; " not in fatal_line:
            return "the fatal log line does not say what to do"
        return ""

    def _write(self, calls):
        with contextlib.suppress(grpc.RpcError):
            for number in range(PUTS):
                calls.put(key_of(number), b"v%d" % number * 50, timeout_s=20)
                self._acknowledged += 1
                if number == PUTS // 2:
                    calls.compact(3)  # also writes the changes to the database
            self._syscalls_after_puts = self._syscall_count()
            end = time.monotonic() + STOP_LIMIT_S
            while self._syscalls_after_puts >= self._fail_at > 0 and time.monotonic() < end:
                calls.put(b"more", b"")  # keeps writing until the member exits
        return self._acknowledged

    def _syscall_count(self):
        """Returns the number of system calls so far that could have failed."""
        return int.from_bytes(self._count_file.read_bytes(), sys.byteorder)

    def _read(self, calls):
        """Returns the number of consecutive puts, starting with the first, that the member has."""
        for number in range(PUTS):
            kvs = calls.range(key_of(number), timeout_s=20).kvs
            if not kvs or kvs[0].value != b"v%d" % number * 50:
                return number
        return PUTS


def build(folder):
    """Compiles failing_disk.c, and returns the path of the shared library."""
    library = folder / "failing_disk.so"
    source = Path(__file__).with_name("failing_disk.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl"], check=True)
    return library


def search(kinds, first, every, verbose):
    """Returns the number of injected failures and the number of violations."""
    failure_count = violations = 0
    with tempfile.TemporaryDirectory(prefix="kvstore-disk-") as name:
        folder = Path(name)
        member = new_member("default", folder)
        # The log's path must not start with that of the data directory, where the faults are injected.
        member.log_path = folder / "log"
        preload(build(folder))
        start_forked(member, "kvstore")
        trials = Trials(member, folder)
        for kind in kinds:
            number = first
            while True:
                syscall_count, problem, output = trials.run(kind, number)
                violations += bool(problem)
                if problem or verbose:
                    last_line = output.strip().rpartition("\n")[2][:900]
                    print(f"{kind} {number}: {problem or 'right'}\n  {last_line}", flush=True)
                if syscall_count < number:
                    print(f"{kind}: {syscall_count} calls", flush=True)
                    break
                failure_count += 1
                number += every
    return failure_count, violations


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--kind", nargs="+", choices=list(ERROR_MESSAGES), default=list(ERROR_MESSAGES))
    parser.add_argument("--first", type=int, default=1, metavar="N", help="the first call that fails")
    parser.add_argument(
        "--every", type=int, default=1, metavar="N", help="only every Nth call (default: each)"
    )
    parser.add_argument("--verbose", action="store_true", help="also print successful trials")
    options = parser.parse_args()
    started = time.monotonic()
    failure_count, violations = search(options.kind, options.first, options.every, options.verbose)
    print(f"{failure_count} calls failed, {violations} violations in {time.monotonic() - started:.0f} s")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
