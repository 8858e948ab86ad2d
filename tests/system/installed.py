"""python -m tests.system.installed: installed as users do it, it works outside of this tree.

A wheel is built from a copy of the files that git knows and installed into a new environment, which then runs the
examples of README.md and docs/tutorials/python.md. It is compiled if there is a C compiler. Then the latter with what
`pip install git+file://…` installs where there is none.

python -m tests.system.installed FILE [PYTHON]: the same for a wheel, a source archive or, as root, a Debian package.
PYTHON: the path of the one that the wheel is for, if that is not this one.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.machines import isolate, run_shell
from tests.support.pages import run_readme

ROOT = Path(__file__).parents[2]


def copy_tracked(target):
    names = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True)
    for name in filter(None, names.stdout.split("\0")):
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, target / name)


def as_repository(folder):
    git = ["git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for words in (["init", "--quiet"], ["add", "--all"], ["commit", "--quiet", "--message", "all"]):
        subprocess.run([*git, *words], check=True)


def main(given="", python=sys.executable):
    if given.endswith(".deb"):
        run_debian_package(Path(given).absolute())
        return
    with tempfile.TemporaryDirectory(prefix="kvstore-installed-") as folder:
        home = Path(folder)
        source, programs = home / "source", home / "venv" / "bin"
        copy_tracked(source)
        as_repository(source)
        subprocess.run([python, "-m", "venv", home / "venv"], check=True)
        environment = {"PATH": f"{programs}:{os.defpath}", "HOME": folder}

        def pip(*words, **variables):
            command = [programs / "pip", "--quiet", "--disable-pip-version-check", *words]
            subprocess.run(command, cwd=home, env=os.environ | variables, check=True)

        if not given:
            pip("wheel", "--no-deps", "--wheel-dir", home, source)
        [wheel] = [Path(given).absolute()] if given else home.glob("*.whl")
        # Beside programs that keep protobuf below 7; the development environment has the newest.
        pip("install", wheel, "protobuf<7")
        run_examples(home, environment, is_compiled="-none-any" not in given and bool(shutil.which("cc")))
        if given:
            return
        (home / "no-compiler").mkdir()
        (home / "no-compiler" / "git").symlink_to(shutil.which("git"))
        url = f"git+file://{source}"
        pip("install", "--force-reinstall", "--no-deps", url, PATH=str(home / "no-compiler"))
        show_version(environment, is_compiled=False)
        run_python_examples(home, environment)
        print("git+file://: the examples of docs/tutorials/python.md run")


def run_debian_package(package):
    """In namespaces of its own, so that this machine keeps its /opt."""
    isolate("tests.system.installed")
    run_shell("ip link set lo up")
    with tempfile.TemporaryDirectory(prefix="kvstore-installed-") as folder:
        root = Path(folder, "root")
        run_shell(f"dpkg-deb -x {package} {root}; mount --bind {root}/opt /opt")
        environment = {"PATH": f"/opt/kvstore/bin:{os.defpath}:/usr/sbin"}
        run_examples(Path(folder), environment, is_compiled=True)


def show_version(environment, *, is_compiled):
    done = subprocess.run(
        ["kvstore", "--version"], env=environment, capture_output=True, text=True, check=True
    )
    print(done.stdout, end="")
    assert ("not compiled" not in done.stdout) == is_compiled


def run_examples(home, environment, *, is_compiled):
    show_version(environment, is_compiled=is_compiled)
    run_readme(home, environment)
    run_python_examples(home, environment)
    print("the examples of README.md and docs/tutorials/python.md run")


def run_python_examples(home, environment):
    # Without -P, tests/support/http.py would shadow the standard library.
    command = [
        "python",
        "-P",
        ROOT / "tests" / "support" / "python_examples.py",
        ROOT / "docs/tutorials/python.md",
    ]
    subprocess.run(command, cwd=home, env=environment, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    main(*sys.argv[1:])
