"""Deploys kvstore on hosts that have no IPv4 address except on loopback.

test_ipv6.py runs this module as the first process of new namespaces, so the hosts and programs end with it.
"""

import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.system.deploy.chart import DEPLOY, containers, expand, pod_variables, rendered
from tools.launcher import hosts
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL, KVSTORE, clean_environment
from tools.launcher.waiting import wait_for

TIMEOUT_S = 90.0
SITE = "shop.example"


class Network:
    """A bridge whose hosts get their names from publish(). The DNS server never responds to other queries."""

    def __init__(self, directory):
        self.directory = directory
        hosts.make_bridge(hosts.IPV6_CLIENT_ADDRESS)
        self._silent_dns = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        self._silent_dns.bind((hosts.IPV6_CLIENT_ADDRESS, 53))
        for name, text in {
            "hosts": "127.0.0.1 localhost\n::1 localhost\n",
            "resolv.conf": f"nameserver {hosts.IPV6_CLIENT_ADDRESS}\noptions timeout:2 attempts:1\n",
        }.items():
            (directory / name).write_text(text)
            subprocess.run(["mount", "--bind", directory / name, f"/etc/{name}"], check=True)
        self.hosts = [hosts.Host(f"host{n}", f"fd77::{n + 2}") for n in range(3)]

    def publish(self, name, host):
        with (self.directory / "hosts").open("a") as file:
            print(host.address, name, file=file)

    def start(self, host, name, command, **variables):
        log_path = self.directory / f"{host.name}-{name}.log"
        options = {"env": self._environment(host) | variables}
        process = Process(name, "", [*host.enter, *command], log_path, options=options)
        process.start()
        return process

    def kvctl(self, host, *words):
        """Returns the output of a command, or "" if it fails."""
        result = subprocess.run(
            [*host.enter, *KVCTL, *words], env=self._environment(host), stdout=subprocess.PIPE, text=True
        )
        return "" if result.returncode else result.stdout

    def _environment(self, host):
        return clean_environment() | {"KVCTL_CONFIG": str(self.directory / host.name / "kvctl.yaml")}


def is_ok(address, port, path="/", site="localhost"):
    """Returns whether a GET request has the status 200."""
    connection = http.client.HTTPConnection(address, port, timeout=5)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", path, headers={"Host": site})
        return connection.getresponse().status == 200
    return False


def chart(network):
    """Runs the chart's members, whose names appear only after their start, and then the example deployment."""
    member = containers(rendered()["members.yaml"])["kvstore"]
    ports = {port["name"]: port["containerPort"] for port in member["ports"]}
    processes = []
    for number, host in enumerate(network.hosts):
        command = [*KVSTORE, f"--data-dir={network.directory / host.name}"]
        variables = pod_variables(member, f"kvstore-{number}", host.address)
        processes.append(network.start(host, "member", command, **variables))
    for process in processes:
        process.wait_output("waiting for a majority", TIMEOUT_S)
    for number, host in enumerate(network.hosts):
        network.publish(f"kvstore-{number}.kvstore-members.default.svc kvstore", host)
    for host in network.hosts:
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            request = member[probe]["httpGet"]
            passes = partial(is_ok, host.address, ports[request["port"]], request["path"])
            wait_for(passes, f"the {probe} of {host.name}", TIMEOUT_S)

    web, proxy = hosts.Host("web", "fd77::10"), hosts.Host("proxy", "fd77::11")
    programs = {"kvctl": KVCTL, "sh": ["env", f"PATH={Path(sys.executable).parent}:{os.defpath}", "sh"]}
    for name, container in containers((DEPLOY / "kubernetes/web.yaml").read_text()).items():
        host = proxy if name == "proxy" else web
        variables = pod_variables(container, host.name, host.address)
        program, *arguments = (expand(word, variables) for word in container["args"])
        network.start(host, name, [*programs[program], *arguments], **variables)
    wait_for(lambda: is_ok(proxy.address, 8080, site="web"), "the example's site", TIMEOUT_S)


def fleet(network, uses_names):
    """Runs `kvctl up` on three hosts, and requests a site of the last host through the proxy of each."""
    first, *_, last = network.hosts
    for host in network.hosts:
        flags = [f"--dir={network.directory / host.name}", "--engine=none", "--listen=:80"]
        if uses_names:
            network.publish(f"{host.name}.example", host)
            flags.append(f"--address={host.name}.example")
        elif host is first:
            flags.append(f"--address={host.address}")
        if host is not first:
            token = wait_for(lambda: network.kvctl(first, "host", "token", "--member"), "a token", TIMEOUT_S)
            token_file = network.directory / f"{host.name}.token"
            token_file.write_text(token)
            flags.append(f"--join-file={token_file}")
        network.start(host, "up", [*KVCTL, "up", *flags]).wait_output("all parts are ready", TIMEOUT_S)

    def has_three_voters():
        members = json.loads(network.kvctl(first, "member", "list", "-wjson") or "{}").get("members", ())
        return sum("clientURLs" in each and not each.get("isLearner") for each in members) == 3

    wait_for(has_three_voters, "three voters", TIMEOUT_S)
    network.start(last, "server", [sys.executable, "-m", "http.server", f"--bind={last.address}", "8000"])
    network.start(last, "announcer", [*KVCTL, "announce", "shop", "--address=:8000", f"--route={SITE}"])
    for host in network.hosts:
        wait_for(partial(is_ok, host.address, 80, site=SITE), f"the site at {host.name}", TIMEOUT_S)


SCENARIOS = {
    "chart": chart,
    "fleet-by-address": partial(fleet, uses_names=False),
    "fleet-by-name": partial(fleet, uses_names=True),
}

if __name__ == "__main__":
    assert os.getpid() == 1, "this module changes the network and /etc, so it needs its own namespaces"
    SCENARIOS[sys.argv[1]](Network(Path(sys.argv[2])))
