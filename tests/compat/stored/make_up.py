"""Generates the directories of `kvctl up` with a site and its certificate, by running one release as root:

    python -m tests.compat.stored.make_up 83926786

up-COMMIT/1-host.tar.xz    host1/, after its first start
up-COMMIT/3-host.tar.xz    host1/ to host3/, after that installation has grown to three members

Each also has root.pem, the certificate of the site's CA, and expected.json, with the CA's URL, the members and the
keys. The certificates are valid for ten years or more, and their keys protect nothing.
"""

import json
import os
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.compat.released.secure_cluster import Installation, export
from tests.compat.stored.make import _without_owner
from tests.compat.stored.up_hosts import SITE, SITE_PORT, UpHost
from tools.launcher.hosts import isolate, make_bridge
from tools.launcher.pebble import running_pebble
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import wait_for

CLIENTS = ("clients/announcer", "clients/proxy")


def start(host, pebble):
    host.start(*pebble.flags)
    host.wait_ready()


def found(first, pebble):
    start(first, pebble)
    first.start_site()
    flags = [
        f"--address={first.address}:{SITE_PORT}",
        f"--route={SITE}",
        "--ttl=24h",
        "--grace=24h",
    ]
    announcer = first.spawn("announcer", *KVCTL, "announce", "shop", *flags, **first.context)
    wait_for(lambda: first.serves_site(pebble.root), first.up.log_tail)
    announcer.kill()  # SIGTERM would withdraw the instance.


def grow(first, others, pebble):
    """Follows the release's guide."""

    def copy(host, *directories):
        for name in directories:
            shutil.copytree(
                first.directory / "certs" / name, host.directory / "certs" / name, dirs_exist_ok=True
            )
        shutil.copy(first.directory / "certs/proxy.secret", host.directory / "certs")

    start(first, pebble)
    first.kvctl("host", "move", "local", first.address)
    first.up.stop()
    start(first, pebble)
    for host in others:
        first.kvctl("host", "add", host.address)
        copy(host, f"members/{host.address}", *CLIENTS)
        start(host, pebble)
        wait_for(
            lambda host=host: host.address in first.voters() and host.serves_site(pebble.root),
            host.up.log_tail,
        )
    copy(others[0], *CLIENTS)
    for host in (others[0], first):
        host.up.stop()
        start(host, pebble)


def pack(hosts, pebble, target):
    first = hosts[0]
    first.kvctl("put", f"app/{len(hosts)}", "acknowledged")
    expected = first.directory.with_name("expected.json")
    expected.write_text(
        json.dumps({"acme": pebble.directory_url, "voters": first.voters(), "keys": first.keys()})
    )
    assert pebble.issued_count == 1 and not any(host.up.stop() for host in hosts)
    with tarfile.open(target / f"{len(hosts)}-host.tar.xz", "w:xz") as packed:
        packed.add(pebble.root, "root.pem", filter=_without_owner)
        for path in (expected, *(host.directory for host in hosts)):
            packed.add(path, path.name, filter=_without_owner)


def main(commit):
    isolate(__spec__.name)
    make_bridge()
    # Without this setting, unused parts of database pages contain old heap memory.
    os.environ["MALLOC_PERTURB_"] = "255"
    (target := Path(__file__).with_name(f"up-{commit}")).mkdir()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        release = Installation(export(commit, directory / "release"), directory)
        first, *others = hosts = [UpHost(release, number) for number in (1, 2, 3)]
        with running_pebble(directory, 80, validity_s=20 * 365 * 86400, enter=first.enter) as pebble:
            found(first, pebble)
            pack([first], pebble, target)
            grow(first, others, pebble)
            pack(hosts, pebble, target)


if __name__ == "__main__":
    main(*sys.argv[1:])
