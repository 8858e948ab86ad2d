"""`kvctl host` changes the members of a secure cluster, and can be repeated.

tests/system/deploy/test_year.py runs it on real hosts.
"""

import json
import re
import shutil

import pytest

from kvstore.certs import settings
from kvstore.certs.directory import Directory
from tests.support.programs import run_kvctl
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVSTORE

pytestmark = pytest.mark.slow


class Hosts:
    """The certificate directory of a cluster whose first member runs at 127.0.0.1."""

    def __init__(self, folder, request):
        self._folder, self._request = folder, request
        self.directory = Directory(folder / "certs")
        self.client_port, peer_port = free_ports(2)
        self.kvctl(f"certs init 127.0.0.1 --client-port={self.client_port} --peer-port={peer_port}")
        self.first = self.start("127.0.0.1")

    def kvctl(self, line, status=0):
        """Returns stdout followed by stderr."""
        connection = [f"--endpoints=127.0.0.1:{self.client_port}", "--certs-dir=certs/clients/root"]
        code, *streams = run_kvctl([*([] if line.startswith("certs") else connection), *line.split()])
        text = b"".join(streams).decode()
        assert code == status, text
        return text

    def start(self, name):
        """Starts a member with the settings in its directory."""
        holder = self.directory.holder("member", name)
        variables = settings.read(holder) | {"ETCD_CERTS_DIR": holder.path, "ETCD_DATA_DIR": f"{name}.etcd"}
        flags = [f"--{key[5:].lower().replace('_', '-')}={value}" for key, value in variables.items()]
        member = Process(name, "", [*KVSTORE, *flags], self._folder / f"{name}.log")
        member.start()
        self._request.addfinalizer(member.close)
        member.wait_output("ready to serve client requests")
        return member

    def members(self):
        """Returns the members' hosts, after checking that the cluster and all directories agree on them."""
        listed = json.loads(self.kvctl("member list -w json"))["members"]
        urls = {member["peerURLs"][0] for member in listed}
        for variables in settings.members(self.directory).values():
            assert {entry.partition("=")[2] for entry in variables["ETCD_INITIAL_CLUSTER"].split(",")} == urls
        hosts = sorted(url.split("/")[2].partition(":")[0] for url in urls)
        assert [holder.path.name for holder in settings.members(self.directory)] == hosts
        client_file = (self._folder / "certs/clients/root/client.env").read_text()
        assert client_file.count("https://") == len(hosts)
        assert all(f"https://{host}:{self.client_port}" in client_file for host in hosts)
        return hosts


@pytest.fixture
def hosts(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    return Hosts(tmp_path, request)


def test_a_host_joins_with_the_generated_settings(hosts):
    for _ in range(2):
        assert "ssh root@127.0.0.2 systemctl enable --now kvstore" in hosts.kvctl("host add 127.0.0.2")
        assert hosts.members() == ["127.0.0.1", "127.0.0.2"]
    hosts.start("127.0.0.2")
    assert f"https://127.0.0.2:{hosts.client_port}" in hosts.kvctl("member list")
    assert "kvctl host replace 127.0.0.2 127.0.0.2" in hosts.kvctl("host add 127.0.0.2", 1)


def test_a_change_that_cannot_work_names_its_obstacle(hosts):
    assert "kvctl host add 127.0.0.2" in hosts.kvctl("host replace 127.0.0.1 127.0.0.2", 1)
    hosts.kvctl("host add 127.0.0.22")
    assert re.search(
        r"127.0.0.22:\d+ has not started .`kvctl member remove", hosts.kvctl("host add 127.0.0.3", 1)
    )
    assert hosts.members() == ["127.0.0.1", "127.0.0.22"]


def test_the_only_member_is_moved_while_it_is_down(hosts):
    hosts.kvctl("put greeting hello")
    hosts.first.stop()
    hosts.kvctl("host move 127.0.0.1 127.0.0.9 --command-timeout 0.5s")
    shutil.move("127.0.0.1.etcd", "127.0.0.9.etcd")
    hosts.start("127.0.0.9").wait_output("updated this member's peer URLs")
    assert "hello" in hosts.kvctl(f"get greeting --endpoints 127.0.0.9:{hosts.client_port}")


@pytest.mark.deep
def test_a_rejected_change_leaves_the_files_alone_and_an_interrupted_one_is_completed(hosts):
    assert "its members are 127.0.0.1" in hosts.kvctl("host replace 127.0.0.7 127.0.0.3", 1)
    hosts.kvctl("certs init 127.0.0.8 --dir other")
    assert "has no directory for any member" in hosts.kvctl("host add 127.0.0.3 --dir other", 1)
    assert hosts.members() == ["127.0.0.1"]

    hosts.kvctl("host add 127.0.0.2")
    shutil.copytree("certs", "before")
    hosts.kvctl("host move 127.0.0.2 127.0.0.3")
    shutil.rmtree("certs")
    shutil.copytree("before", "certs")
    hosts.kvctl("host move 127.0.0.2 127.0.0.3")
    assert hosts.members() == ["127.0.0.1", "127.0.0.3"]


def test_an_interrupted_init_is_completed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    init = ["certs", "init", "10.0.0.1", "10.0.0.2"]
    assert run_kvctl(init)[0] == 0
    complete_settings = settings.members(Directory(tmp_path / "certs"))
    shutil.rmtree("certs/members/10.0.0.2")
    assert run_kvctl([*init, "10.0.0.3"])[0] == 1
    assert run_kvctl(init)[0] == 0
    assert settings.members(Directory(tmp_path / "certs")) == complete_settings
    assert run_kvctl(init)[0] == 1
