"""A three-host installation of a release becomes managed while a client writes to it."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvstore.client.sync import Client
from tests.compat.released.secure_cluster import ROOT, Installation
from tests.compat.stored.up_hosts import UpHost, adopt, join, start_stored, without_checks, write_until
from tests.integration.kvctl.up_host import pids
from tools.launcher.hosts import OWN_NAMESPACES, make_bridge, require_namespaces
from tools.launcher.waiting import wait_for


@pytest.mark.deep
def test_an_adoption_loses_no_write_and_orders_no_certificate(tmp_path):
    require_namespaces()
    subprocess.run([*OWN_NAMESPACES, sys.executable, "-m", __name__, tmp_path], cwd=ROOT, check=True)


def check(directory):
    make_bridge()
    hosts, expected = start_stored(installation := Installation(ROOT, directory))
    first, done, root = hosts[0], threading.Event(), directory / "root.pem"
    endpoints = [f"https://{host.address}:2379" for host in hosts]
    with (
        Client(endpoints, certs_dir=first.directory / "certs/clients/root") as client,
        ThreadPoolExecutor() as pool,
    ):
        member_ids = {member.id for member in client.members()}
        writer = pool.submit(write_until, done, client)
        try:
            assert not client.get("/kvstore/hosts/", prefix=True).kvs, "an upgrade alone must not adopt"
            adopt(*hosts)
        finally:
            done.set()
        assert writer.result() and writer.result() <= {
            kv.key for kv in client.get("written/", prefix=True).kvs
        }
        assert {member.id for member in client.members()} == member_ids
    assert not list(directory.rglob("ca.key")) and hosts[2].voters() == ["host1", "host2", "host3"]

    # The new host has no flags, so only the cluster's settings open and close its HTTPS port.
    join(plain := UpHost(installation, 4), hosts[1].kvctl("host", "token"))
    for host in (*hosts, plain):
        wait_for(lambda host=host: host.serves_site(root), host.up.log_tail)
    members = [pids(host.up)["member"] for host in hosts]
    first.kvctl("host", "settings", "--acme-email=none")
    wait_for(lambda: not plain.serves_site(root), plain.up.log_tail)
    first.kvctl("host", "settings", "--acme-email=admin@shop.example", f"--acme-directory={expected['acme']}")
    wait_for(lambda: plain.serves_site(root), plain.up.log_tail)
    assert [pids(host.up)["member"] for host in hosts] == members
    assert without_checks(first.keys()) == without_checks(expected["keys"]), (
        "even a failed order would have left a record"
    )


if __name__ == "__main__":
    check(Path(sys.argv[1]))
