"""Hosts that boot with systemd, and run `kvctl up` with the supplied unit. Their visitors use HTTPS and HTTP/2."""

import asyncio
import contextlib
import shutil
import sysconfig
import uuid
from pathlib import Path

from tests.compat.last_release import LAST_RELEASE
from tests.system.availability.builds import build_release
from tests.system.availability.engines import Docker
from tests.system.availability.https import HTTPS_PORT, HttpsSite
from tests.system.availability.server import LABELS
from tests.system.availability.visitors import APPLICATION_PORT
from tests.system.debian import base_archive, host_suite
from tests.system.deploy.booted import PACKAGES, Booted, system
from tools.launcher.hosts import make_bridge, run_shell
from tools.launcher.waiting import until

LIBRARIES = "/opt/libraries"
"""Where a host has the libraries of the tests' environment, so that pip needs no network."""
CREATE_ENVIRONMENT = f"""
python3 -m venv --without-pip /opt/kvstore
echo {LIBRARIES} >"$(echo /opt/kvstore/lib/python*/site-packages)/borrowed.pth"
ln -s /opt/kvstore/bin/kvstore /opt/kvstore/bin/kvctl /usr/local/bin/
mkdir {LIBRARIES} /etc/kvstore
"""
INSTALL = """
python3 -m pip --python /opt/kvstore/bin/python install --no-index --no-deps --force-reinstall /root/new/*.whl
install -m 644 /root/new/*.service /root/new/*.timer /etc/systemd/system/
install -m 644 -D /root/new/kvstore.sysusers /etc/sysusers.d/kvstore.conf
systemd-sysusers
rm -r /root/new
"""
"""Installs the files of copy_version(), as docs/how-to/production.md does from source."""
CLEAN_VARIABLES = "unset KVCTL_CONFIG TMPDIR; PATH=/usr/local/bin:/usr/sbin:/usr/bin\n"
ENGINE_SOCKET = "/srv/docker.sock"


def copy_version(root, tree, wheel):
    """Copies a version's wheel and units into a host's file system."""
    shutil.copytree(tree / "deploy/systemd", root / "root/new")
    shutil.copy(wheel, root / "root/new")


@contextlib.contextmanager
def new_control_group(stack):
    """Puts the programs that start in the block into a new control group, which `stack` removes. Otherwise the units of
    all hosts would share their control groups, by which systemd decides whether a unit has stopped."""
    top, parents = Path("/sys/fs/cgroup"), []
    mounts = {
        "name=systemd": top / "systemd",
        "": top if (top / "cgroup.procs").exists() else top / "unified",
    }
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers in mounts and mounts[controllers].exists():
            parents.append(mounts[controllers] / path.lstrip("/"))
    name = f"kv-test-{uuid.uuid4()}"  # systemd-nspawn expects the same path in both hierarchies.
    try:
        for parent in parents:
            (group := parent / name).mkdir()
            stack.callback(run_shell, f"find {group} -depth -type d -delete")
            (group / "cgroup.procs").write_text("0")
        yield
    finally:
        for parent in parents:
            (parent / "cgroup.procs").write_text("0")


class Host:
    """A host with one replica. Its Docker engine shares only its network and a socket with the booted system."""

    def __init__(self, site, number):
        self._site, self.name, self.address = site, f"host{number}", f"10.77.1.{number}"

    async def boot(self, base):
        """Boots an overlay of the root file system `base`, and starts the replica."""
        site = self._site
        root, changes, work = (site.directory / self.name / part for part in ("root", "changes", "work"))
        run_shell(
            f"""mkdir -p {root} {changes} {work}
            mount -t overlay overlay -o lowerdir={base},upperdir={changes},workdir={work} {root}
            mount --bind --read-only {sysconfig.get_path("purelib")} {root}{LIBRARIES}
            echo {self.name} >{root}/etc/hostname"""
        )
        with new_control_group(site.stack):
            self._machine = Booted(root, self.name, self.address)
        site.stack.callback(self._machine.cut_power)
        site.stack.push_async_callback(self._save_journal)
        engine = Docker(site)
        await engine.start(self._machine.enter_network, [f"--host=unix://{root}{ENGINE_SOCKET}"])
        await engine.run("web", LABELS, f"--publish={self.address}:20000:{APPLICATION_PORT}")

    async def shell(self, script):
        """Runs a script, which must succeed, and returns its output."""
        return (await asyncio.to_thread(self._machine.check_output, CLEAN_VARIABLES + script)).strip()

    async def enable_up(self, token=""):
        """Starts `kvctl up`, which founds a cluster or joins the token's."""
        flags = f"--address {self.address} --engine unix://{ENGINE_SOCKET}"
        flags += " --tls-cert /etc/kvstore/site.pem --tls-key /etc/kvstore/site.key"
        variables = f"OPTIONS={flags}\n" + (f"KVCTL_JOIN={token}\n" if token else "")
        (self._machine.root / "etc/kvstore/up.env").write_text(variables)
        await self.shell("systemctl enable --now kvstore-up")
        await self.until_healthy()

    async def restart_up(self):
        await self.shell("systemctl restart kvstore-up")
        await self.until_healthy()

    async def upgrade(self):
        """Installs the version under test over the running one, and restarts the unit."""
        copy_version(self._machine.root, self._site.product.tree, self._site.product.wheel)
        await self.shell(f"{INSTALL}systemctl daemon-reload")
        await self.restart_up()

    async def until_healthy(self):
        """Waits for the two commands that docs/how-to/upgrade.md requires before the next host."""
        script = f"{CLEAN_VARIABLES}exec 2>&1; sleep 0.5; kvctl status; kvctl endpoint health --cluster"

        async def is_healthy():
            return (await asyncio.to_thread(self._machine.run, script)).returncode == 0

        await until(is_healthy, lambda: f"{self.name} to be healthy: {self._machine.run(script).stdout}", 60)

    async def _save_journal(self):
        journal = await self.shell("journalctl --no-pager --output=short-precise --unit='kvstore*'")
        (self._site.directory / f"{self.name}.log").write_text(journal)


class SystemdHosts(HttpsSite):
    """Member hosts with the version under test. Each visitor stays with one host."""

    @classmethod
    def prepare(cls):
        base_archive(PACKAGES, host_suite())

    async def start(self, count):
        """Starts this many hosts, and then the traffic."""
        run_shell("mount -t tmpfs tmpfs /run")  # Concurrent rows would share /run.
        make_bridge()
        base = self.stack.enter_context(system())
        copy_version(base, *self._first_version())
        run_shell(CLEAN_VARIABLES + CREATE_ENVIRONMENT + INSTALL, enter=["chroot", base])
        for file in (self.pair.cert, self.pair.key):
            shutil.copy(file, base / "etc/kvstore")
        self.hosts = first, *others = [Host(self, number) for number in range(1, count + 1)]
        for host in self.hosts:
            await host.boot(base)
        await first.enable_up()
        for host in others:
            await host.enable_up(await first.shell("kvctl host token --member"))

        async def entrance(visitor):
            return f"{self.hosts[visitor % count].address}:{HTTPS_PORT}"

        await self.start_https_traffic(entrance, count)

    def _first_version(self):
        """Returns the source tree and the wheel with which the hosts start."""
        return self.product.tree, self.product.wheel


class ReleasedHosts(SystemdHosts):
    """Member hosts that start with the last release."""

    @classmethod
    def prepare(cls):
        super().prepare()
        build_release(LAST_RELEASE)

    def _first_version(self):
        return build_release(LAST_RELEASE)
