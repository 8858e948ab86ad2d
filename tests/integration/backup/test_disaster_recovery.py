"""Follows docs/how-to/disaster-recovery.md after the loss of a whole cluster, with an archive on a real S3 server.

The hosts are directories on loopback addresses, with stand-ins for ssh and systemctl. tests/system/deploy/test_year.py
follows the same guide on real hosts, with a snapshot.
"""

import contextlib
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import urllib.request

import pytest

from tests.support import pages
from tests.support.buckets import KEY, SECRET, running_bucket_server
from tests.support.programs import run_kvctl
from tools.launcher.certificates import client_context
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import BIN, KVCTL
from tools.launcher.waiting import wait_for

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
# Shell scripts that stand in for the commands that the guide runs.
PROGRAMS = {
    "copy-certs": """
for host in $(ls certs/members); do
    cp -a certs/members/$host/. $host/etc/kvstore/certs
    sed -i "s|=/etc/|=$PWD/$host/etc/|" $host/etc/kvstore/certs/member.env
done
""",
    "ssh": """
cd "$(dirname "$0")/${1#root@}"
shift
exec env -i PATH="$PATH" bash -c "$(echo "$*" | sed "s, /\\(etc\\|var\\)/, $PWD/\\1/,g")"
""",
    "systemctl": """
[ "$1" != stop ] || exit 0
set -a; . etc/kvstore/certs/member.env; . etc/kvstore/member.env
kvstore --data-dir var/lib/kvstore/member.etcd </dev/null >log 2>&1 &
echo $! >pid
until grep -qs 'ready to serve client requests' log; do kill -0 $!; sleep 0.1; done
""",
}
PASSWORD = "password-of-app"
WATCHER = """
import asyncio, sys
from kvstore.client import Client

async def main():
    async with Client(sys.argv[1:], certs_dir="certs/clients/root") as client:
        async for batch in client.watch("config/release", start_revision=1):
            print([event.kv.value for event in batch.events])

try:
    asyncio.run(main())
except Exception as error:
    print("ended:", error)
"""
# Markdown blocks that run after the guide, to check the recovered cluster.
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
Error: etcdserver: permission denied; the user needs write permission on the key config/release; \
grant it with `kvctl role grant-permission ROLE readwrite config/release`
```
```sh
kvctl services wait web
until grep -q ended watcher.log; do sleep 0.1; done
kvctl put config/after recovery
```
```sh
root=certs/clients/root
for host in $HOSTS; do
    until curl -s --cacert $root/ca.crt --cert $root/client.crt --key $root/client.key https://$host:2379/metrics |
        grep -x 'kvstore_archive_behind_seconds 0.0'; do sleep 0.1; done
done
```
"""


class OriginalCluster:
    """The cluster before the disaster. `directory` is the workstation, and holds a directory for each host."""

    def __init__(self, directory, archive_url):
        self.directory = directory
        client_port, peer_port = free_ports(2)
        ports = (f"--client-port={client_port}", f"--peer-port={peer_port}")
        kvctl("certs", "init", f"--dir={directory}/certs", *ports, *HOSTS)
        root = directory / "certs/clients/root"
        self.context = client_context(root / "ca.crt")
        self.context.load_cert_chain(root / "client.crt", root / "client.key")
        self.endpoints = [f"https://{host}:{client_port}" for host in HOSTS]
        self.client_flags = [f"--endpoints={','.join(self.endpoints)}", f"--certs-dir={root}"]
        (directory / "archive.key").write_text(secrets.token_hex(32) + "\n")
        for name, script in PROGRAMS.items():
            (directory / name).write_text(f"#!/bin/bash -e{script}")
            (directory / name).chmod(0o755)
        for host in HOSTS:
            etc = directory / host / "etc/kvstore"
            (etc / "certs").mkdir(parents=True)
            (directory / host / "var/lib/kvstore").mkdir(parents=True)
            shutil.copy(directory / "archive.key", etc)
            (etc / "member.env").write_text(
                f"KVSTORE_ARCHIVE_URL='{archive_url}'\nKVSTORE_ARCHIVE_KEY_FILE={etc}/archive.key\n"
                f"AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={SECRET}\n"
            )

    def start(self):
        script = "./copy-certs; ls certs/members | xargs -P0 -I% ssh root@% systemctl start kvstore"
        path = f"{self.directory}:{BIN}:{os.defpath}"
        subprocess.run(["sh", "-ec", script], cwd=self.directory, env={"PATH": path}, check=True, timeout=60)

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

    def kill(self):
        for pid_file in self.directory.glob("*/pid"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid_file.read_text()), signal.SIGKILL)
            pid_file.unlink()


def kvctl(*words):
    status, output, errors = run_kvctl(words)
    assert status == 0, errors.decode()
    return output.decode()


def histories(url):
    return json.loads(kvctl("archive", "list", url, "-w", "json"))


@pytest.mark.slow
def test_the_guide_recovers_a_cluster_with_tls_and_authentication(tmp_path):
    with running_bucket_server(tmp_path / "buckets") as url_of, contextlib.ExitStack() as stack:
        url = url_of("backup/production")
        original = OriginalCluster(tmp_path, url)

        def start(process):
            process.start()
            stack.callback(process.close)
            return process

        stack.callback(original.kill)
        original.start()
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
        original.kill()

        [lost_history] = histories(url)
        replacements = {
            "YOUR_KEY_ID": KEY,
            "YOUR_SECRET": SECRET,
            "APP_PASSWORD": PASSWORD,
            "HISTORY=9f3c2a7be01d4c55": f"HISTORY={lost_history['archive']}",
            "s3://backup/production?region=eu-central-1": "$TEST_BUCKET",
            "'$TEST_BUCKET'": '"$TEST_BUCKET"',  # pages.run() would replace the port of a URL in the page.
        }
        *_, drill, keys, time_to_live, _, _, _ = pages.run(
            "docs/how-to/disaster-recovery.md",
            tmp_path,
            replaced=replacements,
            more=CHECKS.format(lease=lease),
            endpoints=original.endpoints,
            variables={"TEST_BUCKET": url, "KVCTL_CERTS_DIR": f"{tmp_path}/certs/clients/root"},
        )

        member_responses = [json.loads(line) for line in keys.splitlines()]
        assert [response["kvs"] for response in member_responses] == [before["kvs"]] * 3
        after = member_responses[0]
        assert after["header"]["cluster_id"] != before["header"]["cluster_id"]
        assert after["header"]["revision"] >= before["header"]["revision"] + 1_000_000_000
        assert "TTL(600s)" in time_to_live and "config/leased" in time_to_live
        assert announcer.is_running
        assert "it was restored or replaced" in watcher.log_tail()
        assert drill.endswith("config/release\nv42\n")

        # A history is the part of an archive that one cluster wrote. The guide's recovery drill has added no history,
        # and the new cluster's own writes can be restored.
        [new_history] = [
            history for history in histories(url) if history["archive"] != lost_history["archive"]
        ]
        assert new_history["parent"] == lost_history["archive"]
        source = (
            f"--archive={url}",
            f"--history={new_history['archive']}",
            f"--archive-key-file={tmp_path}/archive.key",
        )
        restore_output = kvctl("snapshot", "restore", *source, f"--data-dir={tmp_path}/again")
        assert (
            int(re.search(r"revision (\d+), last changed", restore_output)[1]) > after["header"]["revision"]
        )
