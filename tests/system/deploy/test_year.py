"""Simulates a year of operating the production setup with the commands of the guides, under constant HTTPS traffic.

After every step, each member has all data, outsiders are refused, no request has failed, and no certificate has been
ordered again. Host 4 has no member, and nobody touches it after its first day.
"""

import contextlib
import shlex
import shutil
import subprocess
import threading
import time

import pytest

from tests.system.deploy.fleet import block, running_fleet

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1800)]
DIRECTORY = "var/lib/kvstore-up"


class Operator:
    """Changes the fleet, and checks it. `members` are the numbers of the hosts that should vote."""

    def __init__(self, fleet, folder):
        self.fleet, self.hosts, self.members = fleet, fleet.hosts, []
        self._folder, self._started_at = folder, time.monotonic()
        self._keys = {}  # the keys and values that the store must contain
        self._outsiders = []  # copies of the identities that have lost their access
        self._in_dns, self._visitors = set(), []
        self._responses = []

    @property
    def admin(self):
        return self.hosts[self.members[0]]

    def send_visitors(self, number):
        """Adds a host to DNS. Its responses count until it is taken out again."""
        self.fleet.wait_served(number)
        self._in_dns.add(host := self.hosts[number])

        def visit():
            while (response := self.fleet.visit(number)) and host in self._in_dns:
                self._responses.append((response, host.name, time.strftime("%X")))
                time.sleep(0.1)

        self._visitors.append(threading.Thread(target=visit))
        self._visitors[-1].start()

    def close(self):
        self._in_dns.clear()
        for visitor in self._visitors:
            visitor.join()

    def add_members(self, *numbers):
        token = self.admin.check_output(block("production", "host token")).strip()
        for number in numbers:
            self.fleet.boot(number).check_output(block("production", ">> up.env").replace("TOKEN", token))
            self.members.append(number)
            self.send_visitors(number)
        self.fleet.wait_voters(self.members)

    def add_plain_host(self, number):
        self.fleet.boot(number)
        self.fleet.apply_user_data(number, self.admin.check_output("kvctl host token"))
        self.send_visitors(number)

    def give_up(self, number):
        """Takes a host out of DNS, and returns it."""
        self.members = [member for member in self.members if member != number]
        self._in_dns.remove(host := self.hosts.pop(number))
        return host

    def destroy(self, *numbers):
        lost = [self.give_up(number) for number in numbers]
        for host in lost:
            host.cut_power()
        return lost

    def remove(self, *hosts):
        for host in hosts:
            self.leak_identities(host)
            self.admin.check_output(block("members", "host remove").replace("NAME", host.name))

    def leak_identities(self, host):
        copy = shutil.copytree(
            host.root / DIRECTORY / "identity", self._folder / f"leak{len(self._outsiders)}"
        )
        self._outsiders += [path.parent for path in copy.glob("*/client.key")]

    def is_admitted(self, number, identity):
        """Returns whether a member completes any request with an identity, or without one."""
        files = [f"--cert {identity}/client.crt --key {identity}/client.key"] if identity else []
        command = " ".join(["curl -skf -m 20 --noproxy '*'", *files, f"https://10.0.0.{number}:2379/version"])
        return subprocess.run(shlex.split(command), capture_output=True, check=False).returncode == 0

    def check(self, step):
        """Checks the cluster after a step, and writes a key that every later step must preserve."""
        self.fleet.wait_voters(self.members)
        self._keys[key := f"year/{step}"] = str(len(self._keys))
        self.admin.check_output(f"kvctl put {shlex.quote(key)} {self._keys[key]}")
        for number in self.members:
            own = f"--endpoints https://10.0.0.{number}:2379 --certs-dir /{DIRECTORY}/identity"
            lines = self.hosts[number].check_output(f"kvctl {own}/admin get year/ --prefix").splitlines()
            assert dict(zip(lines[::2], lines[1::2], strict=True)) == self._keys, number
            assert "permission denied" in self.hosts[number].run(f"kvctl {own}/host put a b").stderr
            assert self.is_admitted(number, self.admin.root / DIRECTORY / "identity/host")
            assert [each for each in (None, *self._outsiders) if self.is_admitted(number, each)] == []
        self.admin.check_output("kvctl services wait nginx --timeout 60s")
        for number, host in self.hosts.items():
            self.fleet.wait(number, lambda host=host: host.run("kvctl status").returncode == 0)
        assert [each for each in self._responses if not each[0].startswith("200 ")] == []
        assert self.fleet.pebble.issued_count == 1
        print(
            f"{time.monotonic() - self._started_at:4.0f} s {len(self._responses):6} requests  {step}",
            flush=True,
        )


@pytest.fixture
def operator(tmp_path, monkeypatch):
    with (
        running_fleet(tmp_path, monkeypatch) as fleet,
        contextlib.closing(Operator(fleet, tmp_path)) as operator,
    ):
        yield operator


def test_a_year_of_operations(operator):
    fleet = operator.fleet
    secret = (fleet.found().root / DIRECTORY / "cluster.secret").read_text()
    operator.members = [1]
    fleet.add_site(1)
    operator.send_visitors(1)
    operator.check("start")

    operator.add_members(2, 3)
    operator.add_plain_host(4)
    fleet.add_site(4)
    bystander = fleet.hosts[4]
    bystander.check_output(block("production", "kvstore-route@web"))
    bystander.check_output("systemd-sysusers --inline 'u prometheus'\n" + block("monitoring", "usermod"))
    bystander.check_output("kvctl services wait nginx --ready 2")
    invocations = "systemctl show -p InvocationID kvstore-up kvstore-announce@nginx kvstore-route@web"
    first_invocations = bystander.check_output(invocations)
    operator.check("grow to four hosts")

    (first,) = operator.destroy(1)
    fleet.wait(2, lambda: "absent" in operator.admin.run(block("members", "host list")).stdout)
    operator.remove(first)
    operator.add_members(5)
    operator.check("destroy the first host")

    for old, new in ((2, 6), (3, 7)):
        operator.add_members(new)
        operator.remove(replaced := operator.give_up(old))
        replaced.cut_power()
    operator.check("replace every original member")

    operator.add_plain_host(8)
    operator.remove(retired := operator.give_up(8))
    fleet.wait(5, lambda: "rejects" in retired.run("kvctl status").stdout)
    assert retired.run("kvctl services").returncode != 0
    retired.cut_power()
    operator.check("retire a host")

    operator.leak_identities(operator.admin)
    (sleeper,) = operator.destroy(7)
    rotate, output = block("members", "rotate-ca"), operator.admin.root / "root/rotation"
    operator.admin.check_output(f"exec >/root/rotation 2>&1; ({rotate} echo succeeded) &")
    fleet.wait(5, lambda: sleeper.name in output.read_text())
    time.sleep(10)
    assert "succeeded" not in output.read_text()
    fleet.power_on(7, sleeper)
    operator.members.append(7)
    operator.send_visitors(7)
    fleet.wait(5, lambda: "succeeded" in output.read_text())
    operator.check("rotate the CA while a host is off")

    lost = operator.destroy(6, 7)
    assert operator.admin.run("kvctl get a --command-timeout 3s").returncode != 0
    survivor = operator.give_up(5)
    survivor.check_output(block("recovery", "systemctl stop"))
    fleet.hosts[5], operator.members = survivor, [5]
    operator.send_visitors(5)
    operator.remove(*lost)
    operator.add_members(1, 2)
    operator.check("lose the quorum")

    operator.admin.check_output(block("backup", "kvstore-backup.timer"))
    backup = max(operator.admin.root.glob("var/lib/kvstore-backups/*.db")).read_bytes()
    lost = operator.destroy(5, 1, 2)
    successor = fleet.boot(1)
    (successor.root / "backup.db").write_bytes(backup)
    (successor.root / "cluster.secret").write_text(secret)
    for text in ("--from backup.db", "systemctl enable"):
        successor.check_output("cd /\n" + block("disaster-recovery", text, without="docker"))
    operator.members = [1]
    operator.send_visitors(1)
    operator.leak_identities(lost.pop(1))  # The restored host has this one's address, and has replaced it.
    operator.remove(*lost)
    operator.add_members(2, 3)
    operator.check("lose every member and restore")

    # The bystander's units still follow the store: they learn of a new instance.
    fleet.add_site(3)
    newest = fleet.hosts[3].name
    fleet.wait(4, lambda: fleet.visit(4) == f"200 {newest}")
    request = "curl -s --noproxy '*' -H 'Host: shop.example' http://127.0.0.1:8080/"
    fleet.wait(4, lambda: newest in bystander.run(request).stdout)
    identity = "/run/kvstore-up/router"
    files = f"--cacert {identity}/ca.crt --cert {identity}/client.crt --key {identity}/client.key"
    scrape = f"curl -sSf --noproxy '*' {files} https://10.0.0.1:2379/prometheus/targets"
    assert "10.0.0.4:8000" in bystander.check_output(f"runuser -u prometheus -- {scrape}")
    assert bystander.run(f"runuser -u nobody -- {scrape}").returncode != 0
    assert bystander.check_output(invocations) == first_invocations
    fleet.hosts[3].check_output(block("production", "create-client"))
    fleet.hosts[3].check_output(f"kvctl --certs-dir /{DIRECTORY}/certs/clients/shop put shop/a b")
    operator.check("connect an application")
