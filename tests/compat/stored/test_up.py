"""An installation that a release of `kvctl up` has made works with this version (see make_up*.py)."""

import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.compat.released.secure_cluster import ROOT, Installation
from tests.compat.stored.up_hosts import UpHost, without_checks
from tools.launcher.hosts import OWN_NAMESPACES, make_bridge, require_namespaces
from tools.launcher.waiting import wait_for


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "size"), [("83926786", "1-host"), ("83926786", "3-host"), ("layout-2", "4-host")]
)
def test_every_host_serves_the_stored_site_with_the_stored_certificate(release, size, tmp_path):
    require_namespaces()
    with tarfile.open(Path(__file__).with_name(f"up-{release}") / f"{size}.tar.xz") as packed:
        packed.extractall(tmp_path)
    subprocess.run([*OWN_NAMESPACES, sys.executable, "-m", __name__, tmp_path], cwd=ROOT, check=True)


def check(directory):
    """Starts the hosts. The Pebble on their loopback address no longer runs, so no certificate can be replaced."""
    make_bridge()
    expected = json.loads((directory / "expected.json").read_text())
    count = len(list(directory.glob("host?")))
    hosts = [UpHost(Installation(ROOT, directory), number + 1) for number in range(count)]
    first = hosts[0]
    first.start_site()
    for host in hosts:
        host.start("--acme-email=admin@shop.example", f"--acme-directory={expected['acme']}")
    for host in hosts:
        host.wait_ready()
        wait_for(lambda host=host: host.serves_site(directory / "root.pem"), host.up.log_tail)
        assert "shop.example" in host.kvctl("services", "routes")
    assert first.voters() == expected["voters"]
    assert without_checks(first.keys()) == without_checks(expected["keys"])
    assert "Status: true" in first.kvctl("auth", "status")
    first.kvctl("put", "app/new", "accepted")
    first.kvctl("certs", "create-client", "late")


if __name__ == "__main__":
    check(Path(sys.argv[1]))
