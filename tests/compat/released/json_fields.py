"""Collects the JSON fields that kvctl and the built-in proxy print, by running them against a real member."""

import contextlib
import json
import sys
import tempfile
import urllib.request
from pathlib import Path

from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import wait_for

COMMANDS = {
    "put": "app/a 3 --prev-kv",
    "get": "app/a",
    "history": "app/a",
    "log": "--prefix app/",
    "diff": "--revision 2 --prefix app/",
    "undo": "--revision 4 --yes",
    "export": "app/ --format json",
    "import": "{dir}/keys.json --dry-run",
    "del": "app/a --prev-kv",
    "lease grant": "60",
    "lease list": "",
    "member list": "",
    **dict.fromkeys(
        ("endpoint health", "endpoint status", "endpoint hashkv", "alarm list", "auth status"), ""
    ),
    "user get": "alice",
    "user list": "",
    "role get": "reader",
    "role list": "",
    "quota get": "app/",
    "quota list": "",
    "services list": "",
    "services routes": "",
    "services wait": "web",
    "top": "--once",
    "status": "",
    "snapshot status": "{dir}/snapshot.db",
    "archive list": "file://{dir}/archive",
    "archive verify": "file://{dir}/archive",
    "archive recover": "file://{dir}/archive app/ --prefix --revision 4 --dry-run",
    "certs list": "--dir {dir}/certs",
    "certs status": "--dir {dir}/certs",
    "context list": "",
}
"""The arguments of each command whose output is recorded, in the order in which the commands run."""
SETUP = (
    *("put app/a 1", "put app/a 2", "put app/b 1", "quota set app/ --bytes 1MiB --keys 100 --qps 500"),
    *("user add alice --no-password", "role add reader", "user grant-role alice reader"),
    *("role grant-permission reader readwrite app/ --prefix", "snapshot save {dir}/snapshot.db"),
    *("certs init 127.0.0.1 --dir {dir}/certs", "context set test"),
)


def paths(value, prefix=""):
    """Yields the dotted path of each field in a JSON value."""
    if isinstance(value, list):
        for item in value:
            yield from paths(item, prefix)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield prefix + name
            yield from paths(item, f"{prefix}{name}.")


def fields(text):
    """Returns the fields of one JSON document, or of one document per line."""
    try:
        return sorted(set(paths(json.loads(text))))
    except ValueError:
        return sorted(set(paths([json.loads(line) for line in text.splitlines()])))


def fetch(port):
    """Returns the body of a successful response, or None."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(f"http://127.0.0.1:{port}/", timeout=5) as response:
        return response.read()


def json_fields():
    """Returns the fields of each output."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(running_cluster(flags=(f"--archive-url=file://{directory}/archive",)))
        endpoints = f"--endpoints={cluster.endpoints[0]}"

        def kvctl(line):
            words = [endpoints, *line.format(dir=directory).split()]
            return run_kvctl(words, variables={"KVCTL_CONFIG": f"{directory}/config.yaml"})

        def start(name, line):
            process = Process(name, "", [*KVCTL, endpoints, *line.split()], directory / f"{name}.log")
            process.start()
            stack.callback(process.stop)
            return process

        for line in SETUP:
            assert (result := kvctl(line))[0] == 0, result
        (directory / "keys.json").write_bytes(kvctl("export app/ --format json")[1])
        web, http, status = free_ports(3)
        pair = Authority(directory).issue("shop", hosts=["shop.example"])
        start(
            "announcer",
            f"announce web --address=127.0.0.1:{web} --route=shop.example --route=127.0.0.1 --tag=v1 --zone=a "
            f"--ttl=60s -- {sys.executable} -m kvstore.demo.webserver web {web}",
        )
        proxy = start(
            "proxy",
            f"route builtin --listen=127.0.0.1:{http} --status-listen=127.0.0.1:{status} --access-log=- "
            f"--listen-https=127.0.0.1:0 --tls-cert={pair.cert} --tls-key={pair.key} --state-dir={directory}/proxy",
        )
        wait_for(lambda: fetch(http), proxy.log_tail)
        wait_for(
            lambda: kvctl("get /kvstore/certificates/supplied/ --prefix")[1], "the certificate is stored"
        )
        wait_for(
            lambda: kvctl(f"archive recover {COMMANDS['archive recover']}")[0] == 0, "the archive is current"
        )
        logged = wait_for(
            lambda: [line for line in proxy.lines if line[:1] == "{" and '"web"' in line], proxy.log_tail
        )
        found = {"status page": fields(fetch(status)), "access log": fields(logged[-1])}
        for name, arguments in COMMANDS.items():
            _, output, errors = kvctl(f"{name} {arguments} -w json")
            assert output[:1] in (b"{", b"["), (name, output, errors)
            found[f"kvctl {name}"] = fields(output)
        return found
