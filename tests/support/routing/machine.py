"""A network namespace with a member, in which tests can drop packets and change addresses."""

import os
import subprocess
import sys
import time
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass

from tools.launcher.cluster import READY_MESSAGE
from tools.launcher.hosts import require_namespaces, run_shell
from tools.launcher.process import Programs
from tools.launcher.programs import KVCTL

STORE, ADDRESS = "127.0.0.1:2379", "10.77.0.1"


@dataclass(slots=True)
class Machine:
    """A simulated host (a network namespace) with a member that advertises ADDRESS."""

    programs: Programs
    enter: list[str]
    store: str = STORE

    async def run(self, name, *command):
        return await self.programs.start(name, [*self.enter, *command], {"KVCTL_ENDPOINTS": self.store})

    def shell(self, script):
        run_shell(script, enter=self.enter)

    def lose_connections(self):
        """Silently drops the packets of all existing connections to the store."""
        self.shell(
            """ports=$(ss -tnH state established dport = :2379 | awk '{ sub(".*:", "", $3); print $3 }' | paste -sd,)
            iptables -A INPUT -p tcp -m multiport --ports $ports -j DROP"""
        )

    async def create_revision(self, service):
        """Returns the create revision of the service's instance. The revision changes if the instance was deleted
        even briefly."""
        words = ["get", "--prefix", f"/kvstore/services/{service}/", "-w", "fields"]
        return (await (await self.run("get", *KVCTL, *words)).wait_line(r'"CreateRevision" : (\d+)'))[1]


@contextmanager
def network():
    """Creates a network namespace, and yields its path."""
    require_namespaces()
    namespace_process = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
    try:
        while os.readlink(f"/proc/{namespace_process.pid}/ns/net") == os.readlink("/proc/self/ns/net"):
            time.sleep(0.002)
        yield f"/proc/{namespace_process.pid}/ns/net"
    finally:
        namespace_process.kill()
        namespace_process.wait()


@asynccontextmanager
async def running_machine(enter, tmp_path):
    """Yields a Machine whose member is ready. `enter` is the command prefix for its namespace."""
    async with Programs() as programs:
        host = Machine(programs, enter)
        host.shell(f"ip link set lo up; ip addr add {ADDRESS}/32 dev lo")
        urls = ["--listen-client-urls=http://0.0.0.0:2379", f"--advertise-client-urls=http://{ADDRESS}:2379"]
        member = await host.run("store", sys.executable, "-m", "kvstore", f"--data-dir={tmp_path}/d", *urls)
        await member.wait_line(READY_MESSAGE)
        yield host
