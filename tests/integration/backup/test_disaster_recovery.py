"""Follows docs/how-to/disaster-recovery.md after the loss of a whole cluster, with an archive on a real S3 server."""

import contextlib
import json
import re
import secrets
import shutil
import sys
import urllib.request

import pytest

from tests.support import pages
from tests.support.buckets import KEY, SECRET, running_bucket_server
from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority, client_context
from tools.launcher.cluster import member_flags
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL, KVSTORE
from tools.launcher.waiting import wait_for

HOSTS = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}
PASSWORD = "password-of-app"
WATCHER = """
import asyncio, sys
from kvstore.client import Client, Tls

async def main():
    tls = Tls(ca_file="ca.pem", cert_file="root.pem", key_file="root.key")
    async with Client(sys.argv[1:], tls=tls) as client:
        async for batch in client.watch("config/release", start_revision=1):
            print([event.kv.value for event in batch.events])

try:
    asyncio.run(main())
except Exception as error:
    print("ended:", error)
"""
CHECKS = """
```sh
for endpoint in $(echo $KVCTL_ENDPOINTS | tr , ' '); do
    kvctl --endpoints $endpoint get config/ --prefix --consistency s -w json
done
```
```sh
kvctl lease timetolive {lease} --keys
```
```sh
kvctl --user app:wrong get config/release
kvctl --user app:APP_PASSWORD put config/release v43
```
```text
Error: etcdserver: authentication failed, invalid user ID or password
Error: etcdserver: permission denied
```
```sh
kvctl services wait web
until grep -q ended watcher.log; do sleep 0.1; done
kvctl put config/after recovery
```
```sh
until curl -s --cacert ca.pem --cert root.pem --key root.key https://127.0.0.1:2379/metrics |
    grep -x 'kvstore_archive_behind_seconds 0.0'; do sleep 0.1; done
```
"""


class Original:
    """The cluster before the disaster. Its certificates and archive key are in `directory`, named as in the guide."""

    def __init__(self, directory, archive_url):
        self.directory = directory
        authority = Authority(directory)
        root = authority.issue("root", cn="root")
        self.context = client_context(authority.cert)
        self.context.load_cert_chain(root.cert, root.key)
        (directory / "archive.key").write_text(secrets.token_hex(32) + "\n")

        client_port, peer_port = free_ports(2)
        self.endpoints = [f"https://{host}:{client_port}" for host in HOSTS.values()]
        self.client_flags = [f"--endpoints={','.join(self.endpoints)}", f"--cacert={authority.cert}"]
        self.client_flags += [f"--cert={root.cert}", f"--key={root.key}"]
        peers = {name: f"https://{host}:{peer_port}" for name, host in HOSTS.items()}
        cluster = ",".join(f"{name}={url}" for name, url in peers.items())
        self.members = []
        for (name, host), endpoint in zip(HOSTS.items(), self.endpoints):
            # Connections between loopback addresses originate from 127.0.0.1.
            pair = authority.issue(name, cn=name, hosts=(host, "127.0.0.1"))
            command = [
                *KVSTORE,
                *member_flags(name, directory / "lost" / name, endpoint, peers[name], cluster),
                *(*pair.flags(), "--client-cert-auth", f"--trusted-ca-file={authority.cert}"),
                *(
                    *pair.flags("peer-"),
                    "--peer-client-cert-auth",
                    f"--peer-trusted-ca-file={authority.cert}",
                ),
                *(f"--archive-url={archive_url}", f"--archive-key-file={directory}/archive.key"),
            ]
            self.members.append(Process(name, endpoint, command, directory / f"lost-{name}.log"))

    def kvctl(self, words):
        return kvctl(*self.client_flags, *words.split())

    def client(self, name, *command):
        """Returns a long-running client process, which has not been started."""
        return Process(name, "", command, self.directory / f"{name}.log", options={"cwd": self.directory})

    def is_archived(self):
        for endpoint in self.endpoints:
            with urllib.request.urlopen(f"{endpoint}/metrics", context=self.context, timeout=10) as response:
                if b"\nkvstore_archive_behind_seconds 0.0\n" not in response.read():
                    return False
        return True

    def destroy(self):
        for member in self.members:
            member.kill()
        shutil.rmtree(self.directory / "lost")


def kvctl(*words):
    status, output, errors = run_kvctl(words)
    assert status == 0, errors.decode()
    return output.decode()


def histories(url):
    return json.loads(kvctl("archive", "list", url, "-w", "json"))


@pytest.mark.deep
def test_the_guide_recovers_a_cluster_with_tls_and_authentication(tmp_path):
    with running_bucket_server(tmp_path / "buckets") as url_of, contextlib.ExitStack() as stack:
        url = url_of("backup/production")
        original = Original(tmp_path, url)

        def start(process):
            process.start()
            stack.callback(process.close)
            return process

        for member in original.members:
            start(member)
        wait_for(lambda: run_kvctl([*original.client_flags, "endpoint", "health"])[0] == 0, "health", 60)
        wait_for(original.is_archived, "the first base snapshot", 60)
        for words in (
            "user add root --no-password",
            "user grant-role root root",
            f"user add app:{PASSWORD}",
            "role add app",
            "role grant-permission app read config/ --prefix",
            "user grant-role app app",
            "auth enable",
            *(f"put config/key{number % 20} {number}" for number in range(50)),
            "del config/key7",
        ):
            original.kvctl(words)
        lease = original.kvctl("lease grant 600").split()[1]
        original.kvctl(f"put config/leased value --lease {lease}")
        # Both clients outlive the cluster.
        announce = ("announce", "web", "--address=127.0.0.1:9", "--check=none")
        announcer = start(original.client("announcer", *KVCTL, *original.client_flags, *announce))
        original.kvctl("services wait web")
        watcher = start(original.client("watcher", sys.executable, "-uc", WATCHER, *original.endpoints))
        original.kvctl("put config/release v42")
        watcher.wait_output("v42")
        before = json.loads(original.kvctl("get config/ --prefix -w json"))
        wait_for(original.is_archived, "the last write is archived")
        original.destroy()

        [lost] = histories(url)
        replaced = {
            "YOUR_KEY_ID": KEY,
            "YOUR_SECRET": SECRET,
            "APP_PASSWORD": PASSWORD,
            "HISTORY=9f3c2a7be01d4c55": f"HISTORY={lost['archive']}",
            "s3://backup/production?region=eu-central-1": "$TEST_BUCKET",
            "'$TEST_BUCKET'": '"$TEST_BUCKET"',  # A URL in the page would have its port replaced.
        }
        *_, drill, keys, time_to_live, _, _, _ = pages.run(
            "docs/how-to/disaster-recovery.md",
            tmp_path,
            replaced=replaced,
            more=CHECKS.format(lease=lease),
            endpoints=original.endpoints,
            variables={"TEST_BUCKET": url},
        )

        of_members = [json.loads(line) for line in keys.splitlines()]
        assert [each["kvs"] for each in of_members] == [before["kvs"]] * 3
        after = of_members[0]
        assert after["header"]["cluster_id"] != before["header"]["cluster_id"]
        assert after["header"]["revision"] >= before["header"]["revision"] + 1_000_000_000
        assert "TTL(600s)" in time_to_live and "config/leased" in time_to_live
        assert announcer.is_running
        assert "required revision has been compacted" in watcher.log_tail()
        assert drill.endswith("config/release\nv42\n")

        # The drill has added no history, and the new cluster's own writes can be restored.
        [new] = [each for each in histories(url) if each["archive"] != lost["archive"]]
        assert new["parent"] == lost["archive"]
        source = (
            f"--archive={url}",
            f"--history={new['archive']}",
            f"--archive-key-file={tmp_path}/archive.key",
        )
        restored = kvctl("snapshot", "restore", *source, f"--data-dir={tmp_path}/again")
        assert int(re.search(r"revision (\d+), last changed", restored)[1]) > after["header"]["revision"]
