"""Runs the hosts of a `kvctl up` installation in network namespaces. The caller must have called isolate()."""

import base64
import contextlib
import itertools
import json
import subprocess
import sys
import tarfile
from pathlib import Path

from kvstore.client import ClientError
from tools.launcher import hosts
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL

SITE, SITE_PORT = "shop.example", 8000
_SERVE = f"""import http.server as s; s.HTTPServer.server_bind = s.socketserver.TCPServer.server_bind
s.ThreadingHTTPServer(("", {SITE_PORT}), s.SimpleHTTPRequestHandler).serve_forever()"""


class UpHost(hosts.Host):
    """A host whose directory is host1/, host2/ and so on, inside the directory of an Installation."""

    def __init__(self, installation, number):
        super().__init__(f"host{number}", hosts.address(number + 1))
        self.enter += ["unshare", "--uts", "sh", "-c", f'hostname {self.name} && exec "$@"', "sh"]
        self.installation = installation
        self.directory = installation.directory / self.name
        self.context = {"KVCTL_CONFIG": str(self.directory / "kvctl.yaml")}

    def spawn(self, name, *command, **variables):
        log, options = self.directory.with_suffix(f".{name}.log"), self.installation.options(**variables)
        process = Process(name, "", [*self.enter, *command], log, options=options)
        process.start()
        return process

    def start(self, *flags):
        self.up = self.spawn("up", *KVCTL, "up", f"--dir={self.directory}", "--engine=none", *flags)

    def start_site(self):
        (self.installation.directory / "index.html").write_text("shop\n")
        self.spawn("site", sys.executable, "-c", _SERVE)

    def wait_ready(self):
        self.up.wait_output("all parts are ready", 90)

    def kvctl(self, *words):
        """Runs kvctl with the host's context, asserts that it succeeded, and returns its stdout."""
        options = self.installation.options(**self.context) | {"cwd": self.directory}
        result = subprocess.run([*self.enter, *KVCTL, *words], capture_output=True, text=True, **options)
        assert result.returncode == 0, f"{words}: {result.stderr}"
        return result.stdout

    def keys(self):
        """Returns the application's keys and the certificate records, as kvctl prints them. The key with the
        configured CA is omitted, because a proxy adds it at its start."""
        prefixes = ("app/", "/kvstore/certificates/")
        return [
            kv
            for prefix in prefixes
            for kv in json.loads(self.kvctl("get", prefix, "--prefix", "-wjson"))["kvs"]
            if base64.b64decode(kv["key"]) != b"/kvstore/certificates/authority"
        ]

    def endpoints(self):
        return (self.directory / "endpoints").read_text().strip().split(",")

    def voters(self):
        members = json.loads(self.kvctl("member", "list", "-wjson"))["members"]
        return sorted(member["name"] for member in members if not member.get("isLearner"))

    def serves_site(self, root):
        """Returns whether the site responds over HTTPS, with a certificate from the CA in the file `root`."""
        curl = ["curl", "-sm5", "--noproxy", "*", "--cacert", root, "--resolve", f"{SITE}:443:{self.address}"]
        return subprocess.run([*curl, f"https://{SITE}/"], capture_output=True).stdout == b"shop\n"


def start_stored(installation):
    """Starts the stored three-host installation. Returns its hosts, and what they are expected to contain."""
    with tarfile.open(Path(__file__).with_name("up-83926786") / "3-host.tar.xz") as packed:
        packed.extractall(installation.directory)
    expected = json.loads((installation.directory / "expected.json").read_text())
    hosts = [UpHost(installation, number) for number in (1, 2, 3)]
    hosts[0].start_site()
    for host in hosts:
        host.start("--acme-email=admin@shop.example", f"--acme-directory={expected['acme']}")
    for host in hosts:
        host.wait_ready()
    return hosts, expected


def join(host, token):
    (path := host.directory.with_suffix(".token")).write_text(token)
    host.start(f"--join-file={path}")
    host.wait_ready()


def adopt(first, *others):
    first.kvctl("host", "adopt")
    token = first.kvctl("host", "token", "--member")
    for host in others:
        assert host.up.stop() == 0
        join(host, token)


def write_until(done, client, prefix=b"written/"):
    """Writes keys until the event `done` is set, and returns those that were acknowledged."""
    acknowledged = set()
    for number in itertools.count():
        with contextlib.suppress(ClientError):
            client.put(key := prefix + b"%d" % number, "")
            acknowledged.add(key)
        if done.wait(0.02):
            return acknowledged


def without_checks(kvs):
    """Returns keys without what a request for renewal information changes, which is due once a fixture is hours old."""

    def settled(kv):
        if not base64.b64decode(kv["key"]).startswith(b"/kvstore/certificates/orders/"):
            return kv
        order = json.loads(base64.b64decode(kv["value"]))
        for name in ("check", "failed_checks", "updated"):
            order.pop(name, None)
        return kv["key"], kv["create_revision"], order

    return list(map(settled, kvs))
