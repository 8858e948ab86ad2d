"""Runs a module, usually pytest, as an ordinary user.

    python -m tests.system.as_user MODULE [ARGUMENT...]

If root starts this program, the module runs as `nobody`, in a copy of the tree and of the virtual environment. That
user may be unable to reach the originals, for example under /root. Any other user runs the module in place.
"""

import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.system.installed import ROOT, as_repository, copy_tracked

INHERITED = ("CI", "DEPTH", "LANG", "REQUIRE_ALL", "TERM", "TEST_SERVERS")
"""The environment variables that the module gets. Others may name files that only root can read."""


def copy_environment(tree):
    """Copies the virtual environment into a copy of the tree, and returns the path of its interpreter."""
    copy = tree / ".venv"
    subprocess.run(["cp", "--archive", f"{sys.prefix}/.", copy], check=True)
    for path in copy.glob("lib/*/site-packages/__editable__.kvctl-*.pth"):
        path.write_text(f"{tree}\n")
    for path in copy.glob("bin/*"):
        if path.is_file() and not path.is_symlink() and (script := path.read_bytes()).startswith(b"#!"):
            path.write_bytes(script.replace(os.fsencode(sys.prefix), bytes(copy)))
    return copy / "bin/python"


def main(*arguments):
    if os.geteuid():
        return subprocess.call([sys.executable, "-m", *arguments], cwd=ROOT)
    user = pwd.getpwnam("nobody")
    home = Path(tempfile.mkdtemp(prefix="kv-user-", dir="/tmp"))  # root's TMPDIR may be private
    try:
        tree = home / "kvstore"
        copy_tracked(tree)
        as_repository(tree)
        python = copy_environment(tree)
        subprocess.run(["chown", "-hR", f"{user.pw_uid}:{user.pw_gid}", home], check=True)
        environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
        return subprocess.call(
            ["tools/with-tmpdir", python, "-m", *arguments],
            cwd=tree,
            env=environment | {"HOME": str(home), "PATH": "/usr/local/bin:/usr/bin:/bin"},
            user=user.pw_uid,
            group=user.pw_gid,
            extra_groups=[],
            umask=0o022,
        )
    finally:
        shutil.rmtree(home)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 1 else __doc__)
