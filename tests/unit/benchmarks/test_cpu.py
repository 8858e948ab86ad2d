"""The CPU time that benchmarks attribute to a member includes that of its child processes."""

import subprocess
import sys

from benchmarks.cases.cpu import cpu_s
from tools.launcher.waiting import wait_for

PARENT = """
import subprocess, sys
child = subprocess.Popen([sys.executable, "-c", "while True: pass"])
print(flush=True)
sys.stdin.read()
child.kill()
child.wait()
"""


def test_a_busy_child_counts():
    with subprocess.Popen(
        [sys.executable, "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        parent.stdout.readline()
        before = cpu_s(parent.pid)
        wait_for(lambda: cpu_s(parent.pid) >= before + 0.1)
        parent.communicate()


EXITED = """
import subprocess, sys, threading
BURN = "import time\\nwhile time.thread_time() < 0.1: pass"
thread = threading.Thread(target=exec, args=(BURN, {}))
thread.start()
thread.join()
subprocess.run([sys.executable, "-c", BURN])
print(flush=True)
sys.stdin.read()
"""


def test_threads_and_children_that_have_exited_count():
    with subprocess.Popen(
        [sys.executable, "-c", EXITED], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        parent.stdout.readline()
        # The children's user and system times are each rounded down to 10 ms.
        assert cpu_s(parent.pid) >= 0.18
