"""Emulated hosts for `kvctl up`: network namespaces without a route to any other host, with Docker and Pebble."""

import contextlib
import json
import shlex
import subprocess
from pathlib import Path

from kvstore.up.status import query
from tests.system.containers.engine import compose_command, running_engine
from tests.system.containers.hosts import import_image, new_namespaces
from tests.system.containers.image import ROOT, build_all
from tools.code_blocks import blocks
from tools.launcher.hosts import run_shell
from tools.launcher.pebble import running_pebble
from tools.launcher.process import Process
from tools.launcher.programs import BIN, KVCTL, clean_environment, require_program
from tools.launcher.waiting import wait_for

DIRECTORY = "/var/lib/kvstore-up"
NGINX = """
user root;
daemon off;
pid /nginx.pid;
events {}
http {
    access_log off;
    server {
        listen 80;
        location / { default_type text/plain; return 200 "served by $hostname"; }
        # SSI removes Content-Length, which a stream does not have.
        location /events { default_type text/event-stream; root /; limit_rate 500; ssi on; ssi_types *; }
    }
}
"""


def commands(page, label):
    return [block.text for block in blocks((ROOT / page).read_text()) if block.label == label]


START, ADD_SITE, COMPOSE, STATUS, REPLACE = commands("docs/tutorials/https.md", "docker")


class Host:
    """An emulated host: a network namespace, and a temporary directory that replaces DIRECTORY."""

    def __init__(self, stack, folder, number):
        self._stack, self.address = stack, f"10.0.0.{number}"
        self.folder = folder / self.address
        self.directory = self.folder / "up"
        self.folder.mkdir()
        self.pid = stack.enter_context(new_namespaces())
        self.enter = ["nsenter", f"--target={self.pid}", "--net", "--uts"]
        run_shell(f"hostname host{number}; ip link set lo up", enter=self.enter)
        self.engine = self.up = None

    def start_engine(self):
        """Starts an engine that has the default bridge, and this machine's nginx as the image `nginx`."""
        self.engine = self._stack.enter_context(
            running_engine(self.enter, ["--bridge=", "--bip=172.17.0.1/16", "--live-restore=false"])
        )
        files = {"/nginx.conf": NGINX, "/etc/passwd": "root:x:0:0::/:\n", "/etc/group": "root:x:0:\n"}
        files["/var/lib/nginx/empty"] = ""
        files["/events"] = "data: tick\n\n" * 5000
        nginx = require_program("nginx")
        import_image(self.engine, "nginx", nginx, files)
        command = json.dumps([nginx, "-e", "stderr", "-c", "/nginx.conf"])
        (self.folder / "Dockerfile").write_text(f"FROM nginx\nEXPOSE 80\nSTOPSIGNAL SIGQUIT\nCMD {command}\n")
        self.engine.docker("build", "--network=none", "--tag=nginx", str(self.folder))

    def start(self, name, *command):
        process = Process(name, "", [*self.enter, *command], self.folder / f"{name}.log")
        self._stack.callback(process.close)
        process.start()
        return process


class Hosts:
    """The first host with its engine and Pebble, and the additional hosts that a test adds."""

    def __init__(self, stack, folder):
        self._stack, self._folder = stack, folder
        self._compose = shlex.join(compose_command())
        self.first = Host(stack, folder, 1)
        bridge = "ip link add br0 type bridge; ip addr add 10.0.0.1/24 dev br0; ip link set br0 up"
        run_shell(bridge, enter=self.first.enter)
        self.first.start_engine()
        build_all(self.first.engine)
        self.pebble = stack.enter_context(running_pebble(folder, 80, enter=self.first.enter))
        self._forward(self.first, "10.0.0.1:14000", self.pebble.process.endpoint)

    def add(self, number):
        host = Host(self._stack, self._folder, number)
        link = f"ip link add v{number} type veth peer name eth0 netns {host.pid}"
        run_shell(f"{link}; ip link set v{number} master br0 up", enter=self.first.enter)
        run_shell(f"ip addr add {host.address}/24 dev eth0; ip link set eth0 up", enter=host.enter)
        self._forward(host, self.pebble.process.endpoint, "10.0.0.1:14000")
        return host

    def _forward(self, host, address, target):
        """Lets other hosts reach Pebble, which listens on the first host's loopback."""
        host.start(
            "forward",
            BIN / "kvstore",
            "gateway",
            "start",
            f"--listen-addr={address}",
            f"--endpoints={target}",
        )

    def join(self, host, token):
        """Starts `kvctl up` on an additional host."""
        (host.folder / "token").write_text(token)
        engine = host.engine.url if host.engine else "none"
        flags = [f"--dir={host.directory}", f"--engine={engine}", f"--join-file={host.folder}/token"]
        host.up = host.start("up", *KVCTL, "up", *flags)
        host.up.wait_output("all parts are ready", 60)

    def run(self, script):
        """Runs commands from the documentation on the first host."""
        first, pebble = self.first, self.pebble
        for old, new in {
            "--acme-email admin@shop.example": shlex.join(pebble.flags),
            "-v /var/run/docker.sock:": f"-v {pebble.server_ca}:{pebble.server_ca} -v {first.engine.url[7:]}:",
            DIRECTORY: str(first.directory),
        }.items():
            script = script.replace(old, new)
        assert "kvctl up" not in script or pebble.directory_url in script
        functions = f"""
            docker() {{
                if [ "$1" = compose ]; then {self._compose} "${{@:2}}"; else command docker "$@"; fi
            }}
            kvctl() {{ docker exec kvstore kvctl "$@"; }}
            curl() {{ command curl --noproxy '*' --cacert {pebble.root} --connect-to :443:127.0.0.1:443 "$@"; }}
        """
        return subprocess.run(
            [*first.enter, "bash", "-ec", functions + script],
            env=clean_environment()
            | {name: first.engine.environment[name] for name in ("DOCKER_HOST", "DOCKER_CONFIG")},
            cwd=first.directory if first.directory.exists() else self._folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
        )

    def check_output(self, script):
        """Calls run(), asserts that the commands succeeded, and returns their stdout."""
        result = self.run(script)
        assert result.returncode == 0, f"{script}: {result.stderr}{self.log()}"
        return result.stdout

    def log(self):
        return self.first.engine.run_docker("logs", "--tail=40", "kvstore").stderr

    def get(self, name, host):
        """Requests the site `name` from `host`. Returns the response body, or "" after a failure."""
        flags = (
            f"-sf --max-time 5 --noproxy '*' --cacert {self.pebble.root} --connect-to :443:{host.address}:443"
        )
        return self.run(f"command curl {flags} https://{name}/").stdout

    def wait_served(self, name, *hosts):
        for host in hosts:
            wait_for(
                lambda host=host: self.get(name, host),
                lambda host=host: f"{name} at {host.address}: {self.log()}",
                60,
            )

    def inspect(self, field):
        return self.first.engine.docker("inspect", "--format={{" + field + "}}", "kvstore")

    def wait_status_ok(self):
        wait_for(lambda: self.run(STATUS).returncode == 0, lambda: self.run(STATUS).stdout + self.log(), 60)

    def processes(self):
        """Returns the ID on the test host of each process in the container, by the name of its part if it has one."""
        names = {1: "supervisor"} | {
            part["pid"]: part["name"] for part in query(self.first.directory)["parts"]
        }
        found = {}
        for pid in self.first.engine.docker("top", "kvstore", "-o", "pid").split()[1:]:
            with contextlib.suppress(OSError):  # a health check or an ACME order has just exited
                inner = Path(f"/proc/{pid}/status").read_text().split("NSpid:")[1].splitlines()[0].split()[-1]
                found[names.get(int(inner), f"process {inner}")] = int(pid)
        return found
