"""Follows docs/tutorials/https.md with the real image, and then adds hosts as docs/how-to/up.md describes.

The hosts are network namespaces without a route to any other host, and Pebble replaces Let's Encrypt. The first host
runs `kvctl up` in the image, and the others run it from this checkout.
"""

import contextlib
import json
import shlex
import subprocess
import time
from pathlib import Path

import pytest

from tests.system.containers.engine import running_engine
from tests.system.containers.hosts import import_image, new_namespaces
from tests.system.containers.image import ROOT, build_all
from tools.code_blocks import blocks
from tools.launcher.hosts import run_shell
from tools.launcher.pebble import running_pebble
from tools.launcher.process import Process
from tools.launcher.programs import BIN, KVCTL, clean_environment, require_program, require_root
from tools.launcher.waiting import wait_for

MEMORY_LIMIT = 114 * 10**6
DIRECTORY = "/var/lib/kvstore-up"
NGINX = """
user root;
master_process off;
daemon off;
pid /nginx.pid;
events {}
http { access_log off; server { listen 80; default_type text/plain; return 200 "served by $hostname"; } }
"""


def commands(page, label):
    return [block.text for block in blocks((ROOT / page).read_text()) if block.label == label]


START, ADD_SITE, LIST, REPLACE = commands("docs/tutorials/https.md", "docker")
PUBLISH, MOVE, ADD_HOST, UPDATE, WITHOUT_MEMBER = commands("docs/how-to/up.md", "machines")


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
            running_engine(self.enter, ["--bridge=", "--bip=172.17.0.1/16"])
        )
        files = {"/nginx.conf": NGINX, "/etc/passwd": "root:x:0:0::/:\n", "/etc/group": "root:x:0:\n"}
        files["/var/lib/nginx/empty"] = ""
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

    def start_up(self, host):
        """Starts or restarts `kvctl up` on an additional host, in place of `ssh HOST systemctl …`."""
        if host.up is not None:
            assert host.up.stop() == 0
        engine = host.engine.url if host.engine else "none"
        flags = [f"--dir={host.directory}", f"--engine={engine}", *self.pebble.flags]
        host.up = host.start("up", *KVCTL, "up", *flags)
        host.up.wait_output("all parts are ready", 60)

    def run(self, script, target=None):
        """Runs commands from the documentation on the first host. `target` is the host to which they copy files."""
        first, pebble = self.first, self.pebble
        if target is not None:
            script = script.replace(f":{DIRECTORY}/", f":{target.directory}/")
        for old, new in {
            "--acme-email admin@shop.example": shlex.join(pebble.flags),
            "-v /var/run/docker.sock:": f"-v {pebble.server_ca}:{pebble.server_ca} -v {first.engine.url[7:]}:",
            DIRECTORY: str(first.directory),
        }.items():
            script = script.replace(old, new)
        assert "kvctl up" not in script or pebble.directory_url in script
        functions = f"""
            kvctl() {{ docker exec kvstore kvctl "$@"; }}
            systemctl() {{ docker restart kvstore; }}
            ssh() {{ :; }}
            rsync() {{ command rsync "${{@/#root@*:/}}"; }}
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

    def check_output(self, script, target=None):
        """Calls run(), asserts that the commands succeeded, and returns their stdout."""
        result = self.run(script, target)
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


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """The hosts after the tutorial's first two steps. The tests share this state, and must run in order."""
    require_root("start a Docker engine")
    require_program("rsync")
    with contextlib.ExitStack() as stack:
        deployment = Hosts(stack, tmp_path_factory.mktemp("hosts"))
        deployment.check_output(START)
        assert "served by" in deployment.check_output(ADD_SITE)
        yield deployment


def test_the_readme_shows_the_commands_of_the_tutorial():
    (readme_commands,) = commands("README.md", "docker")
    assert START in readme_commands and ADD_SITE.splitlines()[0] in readme_commands


def test_an_idle_host_stays_below_the_memory_limit(hosts):
    """The container's processes share no pages with outside processes, so their proportional set size is not
    understated."""
    wait_for(lambda: hosts.inspect(".State.Health.Status") == "healthy", hosts.log, 60)

    def sizes():
        pids = hosts.first.engine.docker("top", "kvstore", "-o", "pid").split()[1:]
        with contextlib.suppress(OSError):  # a health check or an ACME order has just exited
            rollups = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids]
            if len(rollups) == 5:  # `kvctl up`, its three children, and the member's storage process
                return [int(each.split("\nPss:")[1].split()[0]) * 1024 for each in rollups]
        return None

    peak_sizes = max((wait_for(sizes, "only the permanent processes to run", 90) for _ in range(10)), key=sum)
    print(
        f"proportional set size: {sum(peak_sizes) / 1e6:.1f} MB, of {[round(each / 1e6, 1) for each in peak_sizes]}"
    )
    assert sum(peak_sizes) < MEMORY_LIMIT


def test_missing_permissions_are_explained(hosts):
    unprivileged = START.replace("-d --name kvstore --restart unless-stopped", "--rm").replace(
        " --user 0", ""
    )
    assert "no permission to use /var/run/docker.sock" in hosts.run(unprivileged).stderr
    assert (
        "up.lock: Permission denied; run as root" in hosts.run(f"{unprivileged.strip()} --engine none").stderr
    )


def test_a_new_host_name_is_served_within_five_seconds(hosts):
    started = time.monotonic()
    hosts.check_output("docker run -d --name new -l kvstore.route=new.example nginx")
    hosts.wait_served("new.example", hosts.first)
    elapsed_s = time.monotonic() - started
    print(f"the new site responded after {elapsed_s:.1f} s")
    hosts.check_output("docker rm -f new")
    assert elapsed_s < 5


def test_chromium_follows_the_redirect_and_trusts_the_site(hosts, tmp_path):
    database = tmp_path / ".pki/nssdb"
    database.mkdir(parents=True)
    certutil = f"{require_program('certutil')} -d sql:{database}"
    hosts.check_output(
        f"{certutil} -N --empty-password; {certutil} -A -n pebble -t C,, -i {hosts.pebble.root}"
    )
    flags = "--headless --no-sandbox --no-proxy-server --disable-background-networking --dump-dom"
    flags += " --host-resolver-rules='MAP shop.example 127.0.0.1, MAP * ~NOTFOUND'"
    assert "served by" in hosts.check_output(
        f"HOME={tmp_path} {require_program('chromium')} {flags} http://shop.example/"
    )


def test_the_container_is_replaced_without_a_failed_request(hosts):
    assert "shop.example" in hosts.check_output(LIST)
    load = "for n in $(seq 5000); do [ -e stop ] && break; curl -sS -d order https://shop.example/ 2>&1; echo; done"
    script = f"cd ..; ({load}) >responses &\ntrap 'touch stop; wait' EXIT\n"
    hosts.check_output(f"{script}until [ -s responses ]; do sleep 0.1; done\n{REPLACE}sleep 0.5")
    responses = set((hosts.first.folder / "responses").read_text().splitlines())
    assert len(responses) == 2 and all(each.startswith("served by") for each in responses), responses


def test_the_host_grows_to_three_with_its_sites_and_certificates(hosts):
    first, issued_before = hosts.first, hosts.pebble.issued_count
    assert "kvctl host move local" in hosts.run("kvctl host add 10.0.0.2").stderr
    assert "not an address of this host" in hosts.run("kvctl host move local 10.0.0.9").stderr
    rejected_move = hosts.run(MOVE)
    assert rejected_move.returncode == 1 and "would stop getting traffic: shop-2." in rejected_move.stderr
    assert hosts.get("shop.example", first)

    hosts.check_output(PUBLISH)
    assert "Restart `kvctl up` on this host" in hosts.check_output(MOVE)
    hosts.wait_served("shop.example", first)

    hosts.check_output("docker exec -d kvstore kvctl announce admin --address 127.0.0.1:9 --check none")
    hosts.check_output("kvctl services wait admin")

    def voters():
        listed = json.loads(hosts.run("kvctl member list -w json").stdout or "{}").get("members", ())
        return sum("name" in each and not each.get("isLearner") for each in listed)

    second, third, fourth = (hosts.add(number) for number in (2, 3, 4))
    second.start_engine()
    for count, host in enumerate((second, third), 2):
        output = hosts.check_output("exec 2>&1\n" + ADD_HOST.replace("10.0.0.2", host.address), host)
        assert "other hosts cannot reach admin/127.0.0.1:9" in output
        assert ADD_HOST.splitlines()[2].replace("$host", host.address) in output
        hosts.start_up(host)
        wait_for(lambda count=count: voters() == count, f"{count} voters", 60)
        assert not (host.directory / "certs/ca.key").exists()
    hosts.check_output(UPDATE, second)
    hosts.wait_served("shop.example", first)
    hosts.start_up(second)
    hosts.check_output(WITHOUT_MEMBER, fourth)
    hosts.start_up(fourth)
    hosts.wait_served("shop.example", first, second, third, fourth)
    assert (voters(), hosts.pebble.issued_count) == (3, issued_before)

    # A container on another host is served by every host, and does not depend on the first host.
    second.engine.docker("run", "-d", "-p", "10.0.0.2::80", "-l", "kvstore.route=blog.example", "nginx")
    hosts.wait_served("blog.example", first, second, third, fourth)
    assert hosts.pebble.issued_count == issued_before + 1
    hosts.check_output("docker stop kvstore")
    assert hosts.inspect(".State.ExitCode") == "0"
    assert all(hosts.get("blog.example", host) for host in (second, third, fourth))
