"""Runs make as a newcomer does: as an ordinary user, in a fresh copy of the tree, on a minimal Debian 12 with Python.

    python -m tests.system.minimal ARGUMENT...

This program needs root. The system shares this host's network, so that pip reaches the same package index.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.system.debian import base_archive
from tests.system.installed import as_repository, copy_tracked
from tools.launcher.programs import require_program, require_root

PACKAGES = "make,git,curl,ca-certificates"
USER = "newcomer"
TREE = f"home/{USER}/kvstore"
CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"
INHERITED = ("PIP_INDEX_URL", "PIP_DEFAULT_TIMEOUT", "https_proxy", "no_proxy")
"""The environment variables that pip may need. CI and REQUIRE_ALL are omitted, because most programs are missing."""


def install(root):
    """Creates the system in a directory, with the user and the user's copy of the tree."""
    subprocess.run(["tar", "-C", root, "-xf", base_archive(PACKAGES, "bookworm")], check=True)
    for name in ("etc/hosts", "etc/resolv.conf", CA_BUNDLE):
        shutil.copyfile(f"/{name}", root / name)
    subprocess.run(["chroot", root, "/usr/sbin/useradd", "--create-home", USER], check=True)
    copy_tracked(root / TREE)
    as_repository(root / TREE)
    subprocess.run(["chroot", root, "chown", "-hR", f"{USER}:", TREE], check=True)


def main(*arguments):
    require_root("start a system with systemd-nspawn")
    command = [require_program("systemd-nspawn"), "--quiet", "--register=no", "--keep-unit", "--console=pipe"]
    command += ["--as-pid2", f"--hostname={os.uname().nodename}", f"--user={USER}", f"--chdir=/{TREE}"]
    command += ["--setenv=PATH=/usr/local/bin:/usr/bin:/bin", f"--setenv=PIP_CERT=/{CA_BUNDLE}"]
    command += [f"--setenv={name}" for name in INHERITED if name in os.environ]
    with tempfile.TemporaryDirectory(prefix="minimal-") as root:
        install(Path(root))
        return subprocess.call(
            [*command, f"--directory={root}", "make", *arguments],
            stdin=subprocess.DEVNULL,
            env=os.environ | {"SYSTEMD_NSPAWN_TMPFS_TMP": "0"},  # Debian 12 keeps /tmp on the disk
        )


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 1 else __doc__)
