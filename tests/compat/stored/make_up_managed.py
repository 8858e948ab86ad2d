"""Generates the directories of managed hosts, by letting one commit adopt the stored three-host installation, as root:

    python -m tests.compat.stored.make_up_managed COMMIT

up-layout-2/4-host.tar.xz has three member hosts, one host without a member, and the other files of make_up.py.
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
from tests.compat.stored.up_hosts import UpHost, adopt, join, start_stored
from tools.launcher.hosts import isolate, make_bridge


def main(commit):
    isolate(__spec__.name)
    make_bridge()
    os.environ["MALLOC_PERTURB_"] = "255"  # see make_up.py
    (target := Path(__file__).with_name("up-layout-2")).mkdir()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        release = Installation(export(commit, directory / "release"), directory)
        hosts, expected = start_stored(release)
        adopt(*hosts)
        join(plain := UpHost(release, 4), hosts[0].kvctl("host", "token"))
        (directory / "expected.json").write_text(json.dumps(expected | {"voters": hosts[0].voters()}))
        with tarfile.open(target / "4-host.tar.xz", "w:xz") as packed:
            for host in (plain, *hosts):
                assert host.up.stop() == 0
                shutil.rmtree(host.directory / "certs", ignore_errors=True)
                packed.add(host.directory, host.name, filter=_without_owner)
            for file in ("root.pem", "expected.json"):
                packed.add(directory / file, file, filter=_without_owner)


if __name__ == "__main__":
    main(*sys.argv[1:])
