"""Installs kvstore as users do, and runs the examples of the README and the Python tutorial outside this tree.

python -m tests.system.installed FILE [PYTHON]
    installs a wheel, a source archive or, as root, a Debian package. PYTHON is the interpreter that the wheel is for.
    With the client-only wheel, the tutorial runs against a member from this tree.
python -m tests.system.installed
    installs from a git URL on a host without a C compiler.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.pages import run_readme
from tests.system.python.environments import Environment
from tools.launcher.cluster import running_cluster
from tools.launcher.hosts import isolate, run_shell

ROOT = Path(__file__).parents[2]
PYTHON_TUTORIAL = (ROOT / "tests/support/python_examples.py", ROOT / "docs/tutorials/python.md")
"""The script that runs the examples of a page, and the page."""


def copy_tracked(target):
    """Copies the files of the working tree that git does not ignore."""
    names = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    for name in filter(None, names.stdout.split("\0")):
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, target / name)


def as_repository(folder):
    """Turns a directory into a git repository with one commit."""
    git = ["git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for words in (["init", "--quiet"], ["add", "--all"], ["commit", "--quiet", "--message", "all"]):
        subprocess.run([*git, *words], check=True)


def main(package="", python=sys.executable):
    if package.endswith(".deb"):
        run_debian_package(Path(package).absolute())
        return
    if Path(package).name.startswith("kvctl_client-"):
        run_client_wheel(Path(package).absolute())
        return
    with tempfile.TemporaryDirectory(prefix="kvstore-installed-") as folder:
        home = Path(folder)
        programs = home / "venv" / "bin"
        subprocess.run([python, "-m", "venv", home / "venv"], check=True)
        environment = {"PATH": f"{programs}:{os.defpath}", "HOME": folder}
        install = [programs / "pip", "install", "--quiet", "--disable-pip-version-check"]
        if package:
            subprocess.run([*install, Path(package).absolute()], cwd=home, check=True)
            is_compiled = "-none-any" not in package and bool(shutil.which("cc"))
        else:
            copy_tracked(home / "source")
            as_repository(home / "source")
            (home / "no-compiler").mkdir()
            (home / "no-compiler" / "git").symlink_to(shutil.which("git"))
            without_compiler = os.environ | {"PATH": str(home / "no-compiler")}
            subprocess.run(
                [*install, f"git+file://{home}/source"], cwd=home, env=without_compiler, check=True
            )
            is_compiled = False
        run_examples(home, environment, is_compiled=is_compiled)


def run_debian_package(package):
    """Runs the examples in separate namespaces, so that this host's /opt is not changed."""
    isolate("tests.system.installed")
    run_shell("ip link set lo up")
    with tempfile.TemporaryDirectory(prefix="kvstore-installed-") as folder:
        root = Path(folder, "root")
        # The overlay adds the mount point without hiding the rest of /opt, where Python may be. The link is postinst's.
        run_shell(
            f"""dpkg-deb -x {package} {root}
            ln -sf {os.path.realpath(sys.executable)} {root}/opt/kvstore/bin/python3.15
            mount -t overlay overlay -o lowerdir={root}/opt:/opt /opt
            mount --bind {root}/opt/kvstore /opt/kvstore"""
        )
        environment = {"PATH": f"/opt/kvstore/bin:{os.defpath}:/usr/sbin"}
        run_examples(Path(folder), environment, is_compiled=True)


def run_client_wheel(wheel):
    with tempfile.TemporaryDirectory(prefix="kvstore-installed-") as folder, running_cluster() as cluster:
        Environment(Path(folder), wheel).python(*PYTHON_TUTORIAL, cluster.endpoints[0])
    print("the examples of docs/tutorials/python.md run with the client alone")


def show_version(environment, *, is_compiled):
    result = subprocess.run(
        ["kvstore", "--version"], env=environment, capture_output=True, text=True, check=True
    )
    print(result.stdout, end="")
    assert ("not compiled" not in result.stdout) == is_compiled


def run_examples(home, environment, *, is_compiled):
    show_version(environment, is_compiled=is_compiled)
    run_readme(home, environment)
    run_python_examples(home, environment)
    print("the examples of README.md and docs/tutorials/python.md run")


def run_python_examples(home, environment):
    # Without -P, tests/support/http.py would shadow the standard library.
    command = ["python", "-P", *PYTHON_TUTORIAL]
    subprocess.run(command, cwd=home, env=environment, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    main(*sys.argv[1:])
