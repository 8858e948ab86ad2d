"""Simulates hosts with network namespaces, each with its own address on a shared bridge.

Everything is created inside the namespaces of isolate(). The kernel therefore removes all of it, including the
processes, when the program exits for any reason.
"""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Sequence

from tools.launcher.programs import MissingRequirement, require_program, require_root

CLIENT_ADDRESS = "10.77.0.1"
"""The address of the bridge, from which all clients connect."""
IPV6_CLIENT_ADDRESS = "fd77::1"
"""The address of the bridge in a network that has only IPv6."""
ISOLATED = "KVSTORE_ISOLATED"
OWN_NAMESPACES = "unshare --net --mount --pid --fork --kill-child --mount-proc".split()


def can_isolate() -> bool:
    """Returns whether this process may create the namespaces of isolate()."""
    return not os.geteuid() and not subprocess.run([*OWN_NAMESPACES, "true"], check=False).returncode


def require_namespaces() -> None:
    """Raises MissingRequirement unless this process can create simulated hosts."""
    require_root("create network namespaces")
    for program in ("ip", "nsenter", "unshare"):
        require_program(program)
    if not can_isolate():
        raise MissingRequirement("namespaces cannot be created here; a container needs --privileged")


def isolate(module: str) -> None:
    """Re-executes this program, `python -m module`, in new namespaces. The call returns only in the re-executed
    program. Exits if the user is not root."""
    if os.environ.pop(ISOLATED, None):
        return
    if os.geteuid():
        sys.exit("root is required to create network namespaces")
    os.environ[ISOLATED] = "1"
    os.execvp(OWN_NAMESPACES[0], [*OWN_NAMESPACES, sys.executable, "-m", module, *sys.argv[1:]])


def make_bridge(address: str = CLIENT_ADDRESS) -> None:
    """Creates the bridge. Call it once, after isolate()."""
    run_shell(
        f"""ip link set lo up
        ip link add br0 type bridge
        {_add_address(address, "br0")}
        ip link set br0 up"""
    )


def _add_address(address: str, device: str) -> str:
    # Duplicate address detection would keep an IPv6 address unusable for a second.
    return f"ip addr add {address}/16 dev {device}" + (" nodad" if ":" in address else "")


def address(number: int) -> str:
    """Returns the IP address of a host. Host numbers start at 2."""
    return f"10.77.{number >> 8}.{number & 255}"


def run_shell(script: str, *, enter: Sequence[str] = ()) -> None:
    """Runs a shell script, after the command prefix `enter`. Raises RuntimeError if one of its commands fails."""
    result = subprocess.run([*enter, "sh", "-ec", script], capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{script!r} failed: {result.stderr.strip()}")


class Host:
    """The network namespace of one host. The name, of at most 15 characters, also names its port on the bridge."""

    def __init__(self, name: str, address: str) -> None:
        self.name, self.address = name, address
        self._holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        self.pid = self._holder.pid
        """The ID of the process that keeps the namespace alive."""
        own_namespace = os.readlink("/proc/self/ns/net")
        while os.readlink(f"/proc/{self.pid}/ns/net") == own_namespace:
            time.sleep(0.002)
        self.enter = ["nsenter", f"--net=/proc/{self.pid}/ns/net"]
        """A command prefix that runs a program on this host."""
        run_shell(
            f"""ip link add {name} type veth peer name eth0 netns {self.pid}
            ip link set {name} master br0 up"""
        )
        self.shell(
            f"""{_add_address(address, "eth0")}
            ip link set eth0 up
            ip link set lo up"""
        )

    def shell(self, script: str) -> None:
        run_shell(script, enter=self.enter)

    def remove(self) -> None:
        self._holder.kill()
        self._holder.wait()
        # The kernel removes the link asynchronously, but the next host with this name needs it immediately.
        run_shell(f"ip link del {self.name} 2>&1 || true")


def pin_neighbors(servers: Sequence[Host], others: Sequence[Host]) -> None:
    """Lets every host reach the servers and the bridge without ARP. All namespaces share the kernel's limit of usually
    1,024 learned neighbors, toward which permanent entries do not count."""

    def mac(ip: str) -> str:
        return f"02:00:{socket.inet_aton(ip).hex(':')}"

    def script(device: str, own: str, peers: Sequence[Host]) -> str:
        lines = [f"link set {device} address {mac(own)}"]
        for ip in {CLIENT_ADDRESS, *(peer.address for peer in peers)} - {own}:
            lines.append(f"neighbor replace {ip} lladdr {mac(ip)} dev {device} nud permanent")
        return "\n".join(["ip -batch - <<END", *lines, "END"])

    hosts = [*servers, *others]
    run_shell(script("br0", CLIENT_ADDRESS, hosts))
    for host in hosts:
        host.shell(script("eth0", host.address, hosts if host in servers else servers))
