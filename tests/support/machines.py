"""Machines on this one: network namespaces, each with an address of its own on a common bridge.

Everything is made inside the namespaces of isolate(), so the kernel removes all of it, processes included, when the
program ends, however it ends.
"""

import os
import subprocess
import sys
import time

CLIENTS = "10.77.0.1"
"""The address that all clients have."""
ISOLATED = "KVSTORE_ISOLATED"
OWN_NAMESPACES = "unshare --net --mount --pid --fork --kill-child --mount-proc".split()


def can_isolate():
    return (
        not os.geteuid()
        and not subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode
    )


def isolate(module):
    """Starts this program, `python -m module`, again within namespaces of its own. There, it returns. Ends the program
    if it is not root."""
    if os.environ.pop(ISOLATED, None):
        return
    if os.geteuid():
        sys.exit("needs root, for network namespaces")
    os.environ[ISOLATED] = "1"
    os.execvp(OWN_NAMESPACES[0], [*OWN_NAMESPACES, sys.executable, "-m", module, *sys.argv[1:]])


def make_bridge():
    """Once, within namespaces of one's own."""
    run_shell(
        f"""ip link set lo up
        ip link add br0 type bridge
        ip addr add {CLIENTS}/16 dev br0
        ip link set br0 up"""
    )


def address(number):
    """Of a machine. number: from 2 on."""
    return f"10.77.{number >> 8}.{number & 255}"


def run_shell(script, *, enter=None):
    """Runs commands. enter: the command that runs them elsewhere. Raises RuntimeError if one fails."""
    done = subprocess.run([*(enter or []), "sh", "-ec", script], capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{script!r} failed: {done.stderr.strip()}")


class Host:
    """The network of one machine. Its interface has the same name on the bridge as the machine, at most 15 letters."""

    def __init__(self, name, address):
        self.name, self.address = name, address
        self._holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        self.pid = self._holder.pid
        """Of a process that lives in it."""
        own = os.readlink("/proc/self/ns/net")
        while os.readlink(f"/proc/{self.pid}/ns/net") == own:
            time.sleep(0.002)
        self.enter = ["nsenter", f"--net=/proc/{self.pid}/ns/net"]
        """Runs a command there."""
        run_shell(
            f"""ip link add {name} type veth peer name eth0 netns {self.pid}
            ip link set {name} master br0 up"""
        )
        self.shell(
            f"""ip addr add {address}/16 dev eth0
            ip link set eth0 up
            ip link set lo up"""
        )

    def shell(self, script):
        run_shell(script, enter=self.enter)

    def remove(self):
        self._holder.kill()
        self._holder.wait()
        # The kernel removes the link when it gets to it, and the next machine of that name needs it at once.
        run_shell(f"ip link del {self.name} 2>&1 || true")
