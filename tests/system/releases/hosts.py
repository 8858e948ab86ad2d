"""An operator's computer and hosts with the manual's addresses and paths, in namespaces without a route to the outside.

Each host has its own /run, /var/lib and Docker engine. The images mount this checkout's programs.
"""

import contextlib
import io
import json
import os
import shlex
import subprocess
import sys
import tarfile
import time
import uuid
from pathlib import Path

from tests.system.containers.engine import running_engine
from tests.system.containers.hosts import MOUNTS
from tools.launcher.hosts import require_namespaces, run_shell
from tools.launcher.process import Process
from tools.launcher.programs import BIN, clean_environment, require_program
from tools.launcher.waiting import wait_for

APPLICATION = Path(__file__).with_name("application.py")
UP = "/var/lib/kvstore-up"
VERSIONS = ("v1", "v2", "v3")


def image_archive():
    """Returns the files of an image whose /usr is mounted."""
    links = {name: f"usr/{name}" for name in ("bin", "lib", "lib64")}
    links |= {"var/run": "/run", UP[1:]: "/data"}
    with io.BytesIO() as file:
        with tarfile.open(fileobj=file, mode="w") as archive:
            for name, target in links.items():
                entry = tarfile.TarInfo(name)
                entry.type, entry.linkname = tarfile.SYMTYPE, target
                archive.addfile(entry)
            for name in ("tmp", "data", "run"):
                entry = tarfile.TarInfo(name)
                entry.type, entry.mode = tarfile.DIRTYPE, 0o1777
                archive.addfile(entry)
            for role in ("web", "worker", "migrate"):
                script = f"#!/bin/sh\nexec {sys.executable} -IS {APPLICATION} {role}\n".encode()
                entry = tarfile.TarInfo(role)
                entry.size, entry.mode = len(script), 0o755
                archive.addfile(entry, io.BytesIO(script))
        return file.getvalue()


def import_images(engine, folder):
    """Gives an engine the images `kvstore` and `shop`."""
    (archive := folder / "image.tar").write_bytes(image_archive())
    engine.docker("import", f"--change=ENV PATH={BIN}:/usr/bin", str(archive), "kvstore")
    for version in VERSIONS:
        changes = [f"--change=ENV BUILD={version}", '--change=CMD ["/web"]']
        engine.docker("import", *changes, str(archive), f"shop:{version}")


def project_containers(engine, project):
    """Returns the service and the image's version of each container of a project."""
    ids = engine.docker("ps", "-aq", f"--filter=label=com.docker.compose.project={project}").split()
    configs = [one["Config"] for one in json.loads(engine.docker("inspect", *ids))] if ids else []
    builds = [dict(each.split("=", 1) for each in one["Env"] if "=" in each)["BUILD"] for one in configs]
    return sorted(
        f"{one['Labels']['com.docker.compose.service']} {build}" for one, build in zip(configs, builds)
    )


def poll(condition, what="", timeout_s=60):
    """Like wait_for(), with a pause that suits a condition which starts programs."""
    return wait_for(lambda: condition() or time.sleep(0.5), what, timeout_s)


class Machine:
    """A set of namespaces."""

    def __init__(self, stack, folder, name, setup):
        self.stack, self.folder, self.name = stack, folder / name, name
        self.folder.mkdir()
        self.enter, self._count = [], 0
        self.environment = clean_environment() | {
            "PATH": f"{folder}/bin:{BIN}:{os.environ['PATH']}",
            "DOCKER_CONFIG": str(folder / "docker"),
        }
        for variable in ("DOCKER_HOST", "KVCTL_CONFIG"):
            self.environment.pop(variable, None)
        script = f"hostname {name}; ip link set lo up; mount -t tmpfs tmpfs /run; {setup}; echo created; exec sleep 1d"
        holder = self.start("unshare", "--net", "--mount", "--uts", "sh", "-ec", script)
        holder.wait_output("created")
        self.pid = holder.pid
        self.enter = ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--uts"]

    def start(self, *command, folder=None, **variables):
        """Starts a program in its own session."""
        self._count += 1
        command = [*self.enter, "env", f"--chdir={folder or self.folder}", *map(str, command)]
        options = {"env": self.environment | variables, "start_new_session": True}
        process = Process(self.name, "", command, self.folder / f"{self._count}.log", options=options)
        self.stack.callback(process.close)
        process.start()
        return process

    def attempt(self, script, folder=None):
        """Runs a script, and returns its exit status and all its output."""
        process = self.start("bash", "-ec", script, folder=folder)
        return process.wait_exit(240), process.log_tail(1 << 20)

    def run(self, script, folder=None):
        status, output = self.attempt(script, folder)
        assert status == 0, f"{script}\n{output}"
        return output.strip()


class Host(Machine):
    """A host with an engine, which has the images `shop` and `kvstore`."""

    def __init__(self, stack, folder, number):
        self.address = f"10.0.0.{number}"
        (boot_id := folder / f"boot-{number}").write_text(f"{uuid.uuid4()}\n")
        setup = f"mount -t tmpfs tmpfs /var/lib; mount --bind {boot_id} /proc/sys/kernel/random/boot_id"
        super().__init__(stack, folder, f"host{number}", setup)
        self.engine = self._start_engine()
        import_images(self.engine, self.folder)
        self._prefix = ""

    def _start_engine(self):
        flags = ["--bridge=", "--bip=172.17.0.1/16", "--host=unix:///run/docker.sock"]
        return self.stack.enter_context(running_engine(self.enter, flags))

    def start_up(self, flags, token="", *, in_docker=True):
        """Starts `kvctl up` in a container, as the README does, or on the host, as the systemd unit does."""
        words, variables = (
            ["kvctl", "up", "--listen=:80", *shlex.split(flags)],
            {"KVCTL_JOIN": token} if token else {},
        )
        if in_docker:
            mounts = [*MOUNTS, "/var/run/docker.sock:/var/run/docker.sock", f"{UP}:/data"]
            options = [
                *(f"--volume={one}" for one in mounts),
                *(f"--env={k}={v}" for k, v in variables.items()),
            ]
            options += ["--name=kvstore", "--restart=unless-stopped", "--network=host"]
            self.engine.docker("run", "--detach", *options, "kvstore", *words)
            self._prefix = "docker exec kvstore "
        else:
            self.start(*words, **variables)

    def wait_ready(self):
        lock = Path(f"/proc/{self.pid}/root{UP}/up.lock")
        wait_for(lambda: lock.exists() and lock.read_text() == "ready\n", f"`kvctl up` on {self.name}", 90)

    def kvctl(self, words):
        return self.run(f"{self._prefix}kvctl {words}")

    def containers(self, project):
        return project_containers(self.engine, project)

    @contextlib.contextmanager
    def unplugged(self):
        self.run("ip link set eth0 down")
        try:
            yield
        finally:
            self.run("ip link set eth0 up")


class Network:
    """The operator's computer, and the hosts that it reaches."""

    def __init__(self, stack, folder):
        require_namespaces()
        self._stack, self.folder, self.hosts = stack, folder, []
        (folder / "docker/cli-plugins").mkdir(parents=True)
        (folder / "docker/cli-plugins/docker-compose").symlink_to(require_program("compose"))
        bridge = "ip link add br0 type bridge; ip addr add 10.0.0.100/24 dev br0; ip link set br0 up"
        self.operator = Machine(stack, folder, "operator", bridge)

    def add_host(self, kind=Host):
        host = kind(self._stack, self.folder, len(self.hosts) + 1)
        self.operator.run(
            f"ip link add {host.name} type veth peer name eth0 netns {host.pid}; ip link set {host.name} master br0 up"
        )
        script = f"ip addr add {host.address}/24 dev eth0; ip link set eth0 up"
        run_shell(script, enter=["nsenter", f"--target={host.pid}", "--net"])
        self.hosts.append(host)
        return host

    def create_key(self):
        """Creates the files `key` and `known_hosts` for the operator's ssh. The key is also each host's key."""
        folder = self.folder
        subprocess.run(
            [require_program("ssh-keygen"), "-qN", "", "-t", "ed25519", "-f", folder / "key"], check=True
        )
        (folder / "known_hosts").write_text(f"10.0.0.* {(folder / 'key.pub').read_text()}")
        (folder / "bin").mkdir()
        options = f"-F none -i {folder}/key -o UserKnownHostsFile={folder}/known_hosts"
        options += " -o KexAlgorithms=curve25519-sha256"  # The default takes far more CPU time.
        (folder / "bin/ssh").write_text(f'#!/bin/sh\nexec {require_program("ssh")} {options} "$@"\n')
        (folder / "bin/ssh").chmod(0o755)

    def start_ssh(self):
        """Lets the operator log in to every host as root."""
        folder, sshd = self.folder, os.path.realpath(require_program("sshd"))
        self.create_key()
        (folder / "passwd").write_text(
            f"root:*:0:0::{folder}:/bin/sh\nsshd:*:101:65534::/run/sshd:/bin/false\n"
        )
        for host in self.hosts:
            host.run(f"mkdir /run/sshd; mount --bind {folder}/passwd /etc/passwd")
            settings = [f"AuthorizedKeysFile={folder}/key.pub", "StrictModes=no", "PidFile=none"]
            settings += [f"SetEnv=PATH={host.environment['PATH']}", f"ListenAddress={host.address}"]
            server = host.start(
                sshd, "-De", "-f/dev/null", f"-h{folder}/key", *(f"-o{one}" for one in settings)
            )
            server.wait_output("Server listening")
