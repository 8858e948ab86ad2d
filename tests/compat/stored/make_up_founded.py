"""Generates the directories of a cluster that one commit has founded with `kvctl up --address`, as root:

    python -m tests.compat.stored.make_up_founded COMMIT

up-COMMIT/4-host.tar.xz has three member hosts, one host without a member, an application's certificate, a join token
and an encrypted archive. A fifth host has been removed.
"""

import json
import os
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.compat.released.secure_cluster import Installation, export
from tests.compat.stored.make import _without_owner
from tests.compat.stored.up_hosts import UpHost, join
from tools.launcher.hosts import isolate, make_bridge, run_shell
from tools.launcher.waiting import wait_for

ARCHIVE = "/srv/archive"
"""The archive's path is stored in the cluster, so it must be the same on every machine."""


def mount_archive(directory):
    """Makes DIRECTORY/srv/archive appear at ARCHIVE. The caller must have called isolate()."""
    run_shell(f"mkdir -p {directory}{ARCHIVE} && mount --bind {directory}/srv /srv")


def main(commit):
    isolate(__spec__.name)
    make_bridge()
    os.environ["MALLOC_PERTURB_"] = "255"  # see make_up.py
    (target := Path(__file__).with_name(f"up-{commit}")).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as name:
        mount_archive(directory := Path(name))
        release = Installation(export(commit, directory / "release"), directory)
        first, second, third, plain, removed = hosts = [UpHost(release, number) for number in range(1, 6)]
        first.start(f"--address={first.address}", "--listen=:80", f"--archive=file://{ARCHIVE}")
        first.wait_ready()
        member_token, token = (
            first.kvctl("host", "token", "--member"),
            first.kvctl("host", "token", "--valid-for=3000d"),
        )
        for host in hosts[1:]:
            join(host, member_token if host in (second, third) else token)
        first.kvctl("host", "remove", removed.name)
        removed.up.stop()
        first.kvctl("certs", "create-client", "shop", "--valid-for=3000d")
        first.kvctl("user", "add", "shop", "--no-password", "--preset", "application=app/")
        for number in range(3):
            first.kvctl("put", f"app/{number}", f"value {number}")
        wait_for(lambda: all(len(host.endpoints()) == 3 for host in hosts[:4]), "the endpoints")
        expected = {
            "keys": json.loads(first.kvctl("get", "app/", "--prefix", "-wjson"))["kvs"],
            "hosts": {row["name"]: row["id"] for row in json.loads(first.kvctl("host", "list", "-wjson"))},
            "token": token.strip(),
        }
        (directory / "expected.json").write_text(json.dumps(expected))
        with tarfile.open(target / "4-host.tar.xz", "w:xz") as packed:
            for host in (plain, third, second, first):
                assert host.up.stop() == 0
                packed.add(host.directory, host.name, filter=_without_owner)
            for file in ("srv", "expected.json"):
                packed.add(directory / file, file, filter=_without_owner)


if __name__ == "__main__":
    main(*sys.argv[1:])
