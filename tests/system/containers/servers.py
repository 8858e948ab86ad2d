"""An emulated server with Docker, rootful Podman or rootless Podman, and `kvctl up` from this checkout.

The server has its own network, mounts and process IDs, so the engine uses its default paths, and all processes exit
with the server. Containers run the test host's nginx from a mounted /usr, so no image has to be built.
"""

import contextlib
import json
import shlex
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.system.containers.up_hosts import NGINX
from tools.launcher.hosts import OWN_NAMESPACES, require_namespaces, run_shell
from tools.launcher.pebble import running_pebble
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL, require_program
from tools.launcher.waiting import wait_for

# Rootless Podman can hide /var/lib while it sets up a bridge network.
HOME, RUNTIME_DIRECTORY = "/var/tmp/home", "/run/user/65534"
PODMAN_SETTINGS = """
containers.default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
containers.pids_limit = 0 # The test host may not have the pids controller in cgroup v2.
engine = { runtime = "runc", cgroup_manager = "cgroupfs", events_logger = "file" }
network = { network_backend = "netavark", network_config_dir = "/var/tmp/home/networks" }
"""
IMAGE_FILES = {
    "nginx.conf": NGINX,
    "etc/passwd": "root:x:0:0::/:\n",
    "etc/group": "root:x:0:\n",
    "var/lib/nginx/empty": "",
    "start": """
        while [ -e /flags/starting ]; do sleep 0.05; done
        sed "s/listen 80/listen ${PORT:-80}/" /nginx.conf >/effective.conf
        exec /usr/sbin/nginx -e stderr -c /effective.conf
    """,
}


class EngineKind(NamedTuple):
    program: str
    socket: str
    helpers: tuple[str, ...]
    is_rootless: bool = False


ENGINES = {
    "docker": EngineKind("docker", "/run/docker.sock", ("dockerd",)),
    "rootful-podman": EngineKind("podman", "/run/podman/podman.sock", ("iptables",)),
    "rootless-podman": EngineKind(
        "podman", f"{RUNTIME_DIRECTORY}/podman/podman.sock", ("newuidmap", "slirp4netns"), is_rootless=True
    ),
}


class Server:
    """The server. Containers see the directory `flags` as /flags, and do not listen while /flags/starting exists."""

    def __init__(self, stack, kind):
        require_namespaces()
        for program in (kind.program, *kind.helpers, "catatonit", "nginx"):
            require_program(program)
        self._stack, self.kind = stack, kind
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kve-", dir="/tmp")))
        self._folder.chmod(0o755)
        self.flags = self._folder / "flags"
        self.flags.mkdir()
        stack.callback(self._remove_cgroups)
        self.pid = stack.enter_context(_init_process())
        self._as_root = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--pid", "--ipc"]
        self._as_user = self._prepare_user()
        self._start_engine()
        self._import_image()
        in_network = ["nsenter", f"--target={self.pid}", "--net"]
        self.pebble = stack.enter_context(running_pebble(self._folder, 80, enter=in_network))
        self._up = self._start("up", *KVCTL, "up", f"--dir={HOME}/up", *self.pebble.flags)
        self._up.wait_output("all parts are ready", 90)

    @property
    def first(self):
        """The host from which visitors.py sends requests."""
        return self

    def run(self, *command):
        """Runs a command as the engine's user, and returns its CompletedProcess."""
        return subprocess.run(
            [*self._as_user, *command], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=90
        )

    def engine(self, *words):
        """Runs a docker or podman command that must succeed, and returns its output."""
        result = self.run(self.kind.program, *words)
        assert result.returncode == 0, f"{words}: {result.stderr}"
        return result.stdout.strip()

    def start_container(self, name, *options):
        """Starts nginx. A rootless container publishes its port, unless the options choose a port or a network."""
        flags = [
            f"--name={name}",
            "--pull=never",
            "--volume=/usr:/usr:ro",
            f"--volume={self.flags}:/flags:ro",
        ]
        if not self.kind.is_rootless:
            flags.append(f"--cgroup-parent=/{self._folder.name}")
        elif not any(option.startswith(("--publish", "--network")) for option in options):
            flags.append("--publish=127.0.0.1::80")
        self.engine("run", "--detach", "--stop-signal=SIGQUIT", *flags, *options, "localhost/nginx")

    def fire_health_timer(self, name, *, passes):
        """Runs a container's HEALTHCHECK under Podman, which leaves that to a systemd timer. Docker needs no help."""
        if self.kind.program == "podman":
            result = self.run("podman", "healthcheck", "run", name)
            assert result.returncode == (0 if passes else 1), result

    def get(self, site):
        """Returns the body of a successful HTTPS response within two seconds, or ""."""
        flags = ["-sf", "--max-time", "2", "--cacert", self.pebble.root, "--connect-to", ":443:127.0.0.1:443"]
        return self.run("curl", *flags, f"https://{site}/").stdout

    def status(self):
        return self.run(*KVCTL, "status", f"--dir={HOME}/up")

    def log(self):
        return self._up.log_tail()

    def clear(self):
        """Removes all containers and flags."""
        for flag in self.flags.iterdir():
            flag.unlink()
        if ids := self.engine("ps", "--all", "--quiet").split():
            self.engine("rm", "--force", *ids)

    def _prepare_user(self):
        """Sets up the server, and returns the command prefix that runs a program as the engine's user."""
        folder = self._folder
        (folder / "containers.conf").write_text(PODMAN_SETTINGS)
        script = f"""ip link set lo up
            for directory in /run /var/lib /var/tmp /dev/shm; do mount -t tmpfs none $directory; done
            chmod 755 /run /var/lib
            mkdir -p {HOME} {Path(self.kind.socket).parent}"""
        run_shell(script, enter=self._as_root)
        prefix = [*self._as_root, "env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", f"HOME={HOME}"]
        prefix += [f"CONTAINERS_CONF={folder}/containers.conf", "STORAGE_DRIVER=vfs"]
        if not self.kind.is_rootless:
            return prefix
        script = f"""chown -R nobody {HOME} {RUNTIME_DIRECTORY}
            echo nobody:100000:65536 >/run/ids
            mount --bind /run/ids /etc/subuid
            mount --bind /run/ids /etc/subgid
            mount -t tmpfs none /dev/net
            mknod --mode=666 /dev/net/tun c 10 200
            chmod 755 /dev/net
            echo 80 >/proc/sys/net/ipv4/ip_unprivileged_port_start"""
        run_shell(script, enter=self._as_root)
        prefix += [f"XDG_RUNTIME_DIR={RUNTIME_DIRECTORY}", "USER=nobody"]
        return [*prefix, "setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]

    def _start_engine(self):
        if self.kind.program == "docker":
            engine = self._start("engine", "dockerd", "--iptables=false", "--storage-driver=vfs")
        else:
            engine = self._start("engine", "podman", "system", "service", "-t0", f"unix://{self.kind.socket}")
        ping = ["curl", "-sf", "--unix-socket", self.kind.socket, "http://localhost/_ping"]
        wait_for(lambda: self.run(*ping).returncode == 0, engine.log_tail, 60)

    def _import_image(self):
        root = self._folder / "image"
        for path, text in IMAGE_FILES.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        run_shell(f"cd {shlex.quote(str(root))}; ln -s usr/bin usr/lib usr/lib64 .; tar -cf ../image.tar .")
        changes = ["EXPOSE 80", f"CMD {json.dumps(['/bin/sh', '/start'])}"]
        self.engine("import", *(f"--change={each}" for each in changes), f"{root}.tar", "localhost/nginx")

    def _start(self, name, *command):
        process = Process(name, "", [*self._as_user, *command], self._folder / f"{name}.log")
        self._stack.callback(process.close)
        process.start()
        return process

    def _remove_cgroups(self):
        pattern = f"*/{self._folder.name}*"
        subprocess.run(["find", "/sys/fs/cgroup", "-type", "d", "-path", pattern, "-delete"], check=False)


@contextlib.contextmanager
def _init_process():
    """Yields the ID of the first process in new namespaces. The process exits when its stdin is closed."""
    command = [*OWN_NAMESPACES, "--ipc", "catatonit", "--", "sh", "-c", "echo started; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"started\n"
        yield int(subprocess.check_output(["ps", "-o", "pid=", "--ppid", str(holder.pid)]))
