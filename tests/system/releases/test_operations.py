"""Follows the guides to backup, restore, monitoring, upgrades and lost hosts in Docker, with the real image."""

import contextlib
import json
import shlex

import pytest

from tests.system.containers.hosts import MOUNTS
from tests.system.containers.image import ROOT, build_all
from tests.system.deploy.fleet import block
from tests.system.releases.hosts import UP, Network, poll
from tools.launcher.pebble import running_pebble

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1200)]
START = "docker compose -f /etc/kvstore/compose.yaml up -d"
SHOP = shlex.join(
    [
        *(
            "docker",
            "run",
            "-d",
            "--name=shop",
            "-p",
            "10.0.0.1:20000-20019:8000",
            "-lkvstore.route=shop.example",
        ),
        *(f"--volume={mount}" for mount in MOUNTS),
        "shop:v1",
    ]
)


class Guided:
    """One host that runs the guides' commands, and the operator's computer."""

    def __init__(self, stack, folder):
        network = Network(stack, folder)
        self.host, self.operator = network.add_host(), network.operator
        network.start_ssh()
        build_all(self.host.engine)
        self.pebble = stack.enter_context(running_pebble(folder, 80, enter=self.host.enter))
        self.file = self.host.folder / "etc/compose.yaml"

    def run(self, commands, folder=None):
        """The image is already built, so a build only gives it a new ID."""
        build = "printf 'FROM kvstore\\nLABEL built=%s' $RANDOM | docker build -q -t kvstore -"
        commands = commands.replace("/etc/kvstore", str(self.file.parent)).replace(
            "docker build -t kvstore .", build
        )
        return self.host.run(commands, folder)

    def install(self, flags):
        self.run(block("production", "install -D -m 600"), ROOT)
        text = self.file.read_text().replace(
            "--acme-email admin@shop.example", f"{shlex.join(self.pebble.flags)} {flags}"
        )
        self.file.write_text(f"{text}      - {self.pebble.server_ca}:{self.pebble.server_ca}:ro\n")

    def start(self):
        self.run(START)
        self.wait(lambda: self.host.attempt("docker exec kvstore kvctl status")[0] == 0)

    def wait(self, condition, timeout_s=60):
        log = "docker exec kvstore kvctl status; docker logs --tail 30 kvstore"
        return poll(condition, lambda: self.host.attempt(f"set +e; {log}")[1], timeout_s)

    def kvctl(self, words):
        return self.run(f"docker exec kvstore kvctl {words}")

    def wait_served(self):
        flags = f"-sf --noproxy '*' --cacert {self.pebble.root} --connect-to :443:127.0.0.1:443"
        self.wait(lambda: self.host.attempt(f"curl {flags} https://shop.example/")[1] == "v1")

    def lose_disk(self):
        self.run(f"docker ps -aq | xargs -r docker rm -f; rm -rf {UP} /etc/kvstore /run/kvstore-up")


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Guided(stack, tmp_path_factory.mktemp("guided"))


@pytest.fixture
def guided(installed):
    yield installed
    installed.lose_disk()


@pytest.mark.parametrize("flags", ["--address 10.0.0.1 --name first", ""], ids=["managed", "unmanaged"])
def test_a_default_snapshot_restores_a_lost_disk(guided, flags):
    guided.install(flags)
    guided.start()
    guided.kvctl("put greeting hello")
    guided.run(SHOP)
    guided.wait_served()
    guided.wait(lambda: json.loads(guided.kvctl("status -w json"))["backup"]["path"], 120)
    assert "The latest snapshot is 0 min old" in guided.kvctl("status")
    guided.operator.run(block("backup", "host.tar"))
    issued_count = guided.pebble.issued_count

    guided.lose_disk()
    guided.install(flags.partition(" --name")[0])
    (folder := guided.host.folder / f"restore-{bool(flags)}").mkdir()
    (folder / "host.tar").write_bytes((guided.operator.folder / "kvstore-backup/host.tar").read_bytes())
    guided.run(block("disaster-recovery", "tar -xf"), folder)
    guided.run(
        block(
            "disaster-recovery", "\\\n    kvctl host recover --from backup.db --secret" if flags else "cp -a"
        ),
        folder,
    )
    guided.run(SHOP)
    guided.start()
    guided.wait_served()
    assert guided.kvctl("get greeting --print-value-only") == "hello"
    assert guided.pebble.issued_count == issued_count
    if flags:
        assert [line.split(",")[0] for line in guided.kvctl("host list").splitlines()] == ["first"]


def test_the_other_guides(guided):
    host = guided.host
    guided.install("--address 10.0.0.1")
    guided.start()
    guided.run(block("backup", "snapshot save - "))
    # This is bbolt's magic number.
    assert (host.folder / "backup.db").read_bytes()[16:20] == bytes.fromhex("edda0ced")
    for words in (
        "host settings --archive file:///backup/kv",
        "snapshot save --keep 2 /tmp",
        "up --no-proxy --snapshot-dir /tmp",
    ):
        status, output = host.attempt(f"docker exec kvstore kvctl {words}")
        assert status and "container's own file system" in output, output
    guided.kvctl("host settings --archive file:///data/archive")

    scrape = "curl -sf --noproxy '*' --cacert ca.crt --cert client.crt --key client.key https://10.0.0.1:2379/metrics"
    as_prometheus = "setpriv --reuid=65534 --regid=65534 --groups=2380"
    guided.wait(lambda: host.attempt(f'{as_prometheus} sh -c "cd /run/kvstore-up/router; {scrape}"')[0] == 0)
    assert host.attempt("docker exec --user 65531 kvstore ls /root/run")[0]

    before = guided.run("docker inspect -f '{{.Id}}' kvstore")
    guided.wait(lambda: host.attempt("docker exec kvstore kvctl status")[0] == 0)
    guided.run(block("upgrade", "docker compose"))
    assert guided.run("docker inspect -f '{{.Id}}' kvstore") != before
    guided.run(block("recovery", "docker stop"))
    guided.start()

    started = guided.run("docker inspect -f '{{.State.StartedAt}}' kvstore")
    host.engine.stop()
    host.engine.start()
    guided.run(SHOP)
    guided.wait_served()
    assert guided.run("docker inspect -f '{{.State.StartedAt}}' kvstore") == started
