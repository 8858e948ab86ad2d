"""The project's image, built without any registry of images: on a base of Debian packages under the names that the
Dockerfile asks for, from wheels that were fetched before. Both are kept in .cache, and made again when what they are
made of has changed. The project's own wheel is the compiled one of `make wheel`, where dist/ has it, or else Python.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import tomllib
from pathlib import Path

from tests.system.installed import copy_tracked
from tools.launcher.programs import require_program

ROOT = Path(__file__).parents[3]
CACHE = ROOT / ".cache" / "containers"
BASE, BUILD_BASE = "python:3.11-slim-bookworm", "python:3.11-bookworm"
HAPROXY = "haproxy:2.8"
IMAGE = "kvstore"
PACKAGES = "python3,python3-venv,python3-pip,ca-certificates,haproxy,gcc,libc6-dev,python3-dev"
EXTRAS = re.findall(r"whl\)\[(.*)\]", (ROOT / "Dockerfile").read_text())[0].split(",")


def build_all(engine):
    """BASE, BUILD_BASE, HAPROXY and IMAGE."""
    fetching = threading.Thread(target=wheels)
    fetching.start()
    archive = base_archive()
    with archive.open("rb") as content:
        docker = [require_program("docker"), "import", "-", BASE]
        subprocess.run(docker, stdin=content, env=engine.environment, check=True, timeout=300)
    engine.docker("tag", BASE, BUILD_BASE)
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "Dockerfile").write_text(
            f'FROM {BASE}\nCMD ["haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]\n'
        )
        engine.docker("build", "--network=none", "--tag", HAPROXY, folder)
    fetching.join()
    with tempfile.TemporaryDirectory() as folder:
        build(engine, Path(folder))


def build(engine, folder):
    """Builds the image from the project's Dockerfile without a network, as the comment at its beginning describes."""
    for name in ("Dockerfile", ".dockerignore", "pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    for name in ("kvstore", "raft", "deploy"):
        shutil.copytree(ROOT / name, folder / name)
    shutil.copytree(wheels(), folder / "wheels")
    own_wheel(folder / "wheels")
    options = ["--build-arg=PIP_NO_INDEX=1", "--build-arg=PIP_FIND_LINKS=/src/wheels"]
    engine.docker("build", "--network=none", *options, "--tag", IMAGE, str(folder), timeout_s=900.0)


def build_compiled(engine, folder, image):
    """Builds the image from the files that git knows, with the commands that the Dockerfile gives for a machine without
    a network. The project's own wheel is not there, so that it is compiled."""
    copy_tracked(folder)
    fetch, build = re.findall(
        r"^# .*(python -m pip download .*), and then\n#\s+(docker build .*)$",
        (folder / "Dockerfile").read_text(),
        re.MULTILINE,
    )[0]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    build = build.replace("-t kvstore", f"--network=none -t {image}")
    for command, timeout_s in ((fetch, 600.0), (build, 2400.0)):
        _run(["sh", "-c", command], timeout_s, folder, {**engine.environment, "PATH": path})


def base_archive(packages=PACKAGES):
    """A small Debian, in which what the Dockerfile expects of its base is where it is there."""
    archive = CACHE / f"base-{_digest(packages)}.tar"
    if archive.exists():
        return archive
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        root = Path(folder) / "root"
        command = ["unshare", "--mount", require_program("debootstrap")]  # what it mounts ends with it
        command += ["--variant=minbase", f"--include={packages}", "bookworm", str(root)]
        _run(command, timeout_s=900.0)
        for name in ("python", "python3"):
            (root / "usr/local/bin" / name).symlink_to("/usr/bin/python3")
        for marker in root.glob("usr/lib/python3*/EXTERNALLY-MANAGED"):
            marker.unlink()
        for waste in ("var/cache/apt/archives", "var/lib/apt/lists"):
            shutil.rmtree(root / waste, ignore_errors=True)
        unfinished = Path(folder) / "base.tar"
        _run(["tar", "--one-file-system", "-C", str(root), "-cf", str(unfinished), "."], timeout_s=120.0)
        unfinished.rename(archive)
    return archive


def wheels():
    """All that the image needs of PyPI."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    needed = [*project["build-system"]["requires"], *project["project"]["dependencies"]]
    for extra in EXTRAS:
        needed += project["project"]["optional-dependencies"][extra]
    folder = CACHE / f"wheels-{_digest(*needed)}"
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as unfinished:
            pip = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
            _run([*pip, "--dest", f"{unfinished}/wheels", *needed], timeout_s=300.0)
            (Path(unfinished) / "wheels").rename(folder)
    return folder


def own_wheel(folder):
    """The project's wheel, put into folder."""
    compiled = sorted((ROOT / "dist").glob("kvctl-*-cp311-*.whl"), key=lambda each: each.stat().st_mtime)
    if compiled:
        return Path(shutil.copy(compiled[-1], folder))
    with tempfile.TemporaryDirectory() as source:
        copy_tracked(Path(source))
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", f"--wheel-dir={folder}", source]
        _run(pip, 300.0, environment={**os.environ, "KVSTORE_COMPILE": "0"})
    (made,) = folder.glob("kvctl-*.whl")
    return made


def _run(command, timeout_s, folder=None, environment=None):
    """Fails if the command fails. After timeout_s nothing of it is left running."""
    done = subprocess.run(
        ["timeout", "--signal=KILL", str(timeout_s), *command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=folder,
        env=environment,
    )
    assert done.returncode == 0, f"{' '.join(command[:3])}: {done.stdout[-3000:]}"


def _digest(*parts):
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:12]
