"""`python -m tests.compat.conformance.relayed FLAGS`: a member and a relay in front of it, at the member's client URL.

So the suite says whether clients see a difference."""

import ctypes
import os
import signal
import subprocess
import sys

from kvstore.relay.command import grpc_proxy
from tools.launcher.ports import free_ports

PR_SET_PDEATHSIG = 1


def die_with_parent():
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def main(words):
    at = words.index("--listen-client-urls") + 1
    own, port = words[at], free_ports(1)[0]
    flags = [*words[:at], f"http://127.0.0.1:{port}", *words[at + 1 :]]
    subprocess.Popen([sys.executable, "-m", "kvstore", *flags], preexec_fn=die_with_parent)
    relay = [f"--listen-addr={own.removeprefix('http://')}", f"--endpoints=127.0.0.1:{port}"]
    if "--max-request-bytes" in words:
        relay.append(f"--max-send-bytes={words[words.index('--max-request-bytes') + 1]}")
    grpc_proxy.main(["start", "--advertise-client-url=", *relay])


if __name__ == "__main__":
    os.environ.pop("NOTIFY_SOCKET", None)
    main(sys.argv[1:])
