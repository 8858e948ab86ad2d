"""Runs a member behind a relay (`kvstore grpc-proxy`) that listens at the member's client URL.

Usage: `python -m tests.compat.conformance.relayed FLAGS`. Running the conformance tests against this server shows
whether clients can tell the relay from a member.
"""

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


def main(args):
    url_index = args.index("--listen-client-urls") + 1
    client_url, port = args[url_index], free_ports(1)[0]
    flags = [*args[:url_index], f"http://127.0.0.1:{port}", *args[url_index + 1 :]]
    subprocess.Popen([sys.executable, "-m", "kvstore", *flags], preexec_fn=die_with_parent)
    relay_flags = [f"--listen-addr={client_url.removeprefix('http://')}", f"--endpoints=127.0.0.1:{port}"]
    if "--max-request-bytes" in args:
        relay_flags.append(f"--max-send-bytes={args[args.index('--max-request-bytes') + 1]}")
    grpc_proxy.main(["start", "--advertise-client-url=", *relay_flags])


if __name__ == "__main__":
    os.environ.pop("NOTIFY_SOCKET", None)
    main(sys.argv[1:])
