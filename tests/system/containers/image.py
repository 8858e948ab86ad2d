"""Builds the project's image without an image registry.

The base image is built from Debian packages, and tagged with the names that the Dockerfile expects. The dependencies
are installed from downloaded wheels. The base and the wheels are cached in .cache, and rebuilt when their package lists
change.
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
    """Builds the images BASE, BUILD_BASE, HAPROXY and IMAGE."""
    download_thread = threading.Thread(target=wheels)
    download_thread.start()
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
    download_thread.join()
    with tempfile.TemporaryDirectory() as folder:
        build(engine, Path(folder))


def build(engine, folder):
    """Builds the image from the project's Dockerfile without a network, as the Dockerfile's first comment describes."""
    for name in ("Dockerfile", ".dockerignore", "pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    for name in ("kvstore", "raft", "deploy"):
        shutil.copytree(ROOT / name, folder / name)
    shutil.copytree(wheels(), folder / "wheels")
    project_wheel(folder / "wheels")
    options = ["--build-arg=PIP_NO_INDEX=1", "--build-arg=PIP_FIND_LINKS=/src/wheels"]
    engine.docker("build", "--network=none", *options, "--tag", IMAGE, str(folder), timeout_s=900.0)


def build_compiled(engine, folder, image):
    """Builds the image from a copy of the working tree, with the offline commands from the Dockerfile's comment. No
    wheel of the project is provided, so the build compiles one."""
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
    """Returns the path of a tar file with a minimal Debian, which has Python at the paths that the Dockerfile
    expects."""
    archive = CACHE / f"base-{_digest(packages)}.tar"
    if archive.exists():
        return archive
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        root = Path(folder) / "root"
        # A mount namespace, so that no mount is left behind.
        command = ["unshare", "--mount", require_program("debootstrap")]
        command += ["--variant=minbase", f"--include={packages}", "bookworm", str(root)]
        _run(command, timeout_s=900.0)
        for name in ("python", "python3"):
            (root / "usr/local/bin" / name).symlink_to("/usr/bin/python3")
        for marker in root.glob("usr/lib/python3*/EXTERNALLY-MANAGED"):
            marker.unlink()
        for cache_directory in ("var/cache/apt/archives", "var/lib/apt/lists"):
            shutil.rmtree(root / cache_directory, ignore_errors=True)
        unfinished = Path(folder) / "base.tar"
        _run(["tar", "--one-file-system", "-C", str(root), "-cf", str(unfinished), "."], timeout_s=120.0)
        unfinished.rename(archive)
    return archive


def wheels():
    """Returns a directory with the wheels of all of the image's dependencies, and downloads them on first use."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    requirements = [*project["build-system"]["requires"], *project["project"]["dependencies"]]
    for extra in EXTRAS:
        requirements += project["project"]["optional-dependencies"][extra]
    folder = CACHE / f"wheels-{_digest(*requirements)}"
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as unfinished:
            pip = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
            _run([*pip, "--dest", f"{unfinished}/wheels", *requirements], timeout_s=300.0)
            (Path(unfinished) / "wheels").rename(folder)
    return folder


def project_wheel(folder):
    """Puts the project's wheel into `folder`, and returns its path. The wheel is the newest compiled one from `make
    wheel` if dist/ has one, and otherwise a new uncompiled one."""
    compiled = sorted((ROOT / "dist").glob("kvctl-*-cp311-*.whl"), key=lambda path: path.stat().st_mtime)
    if compiled:
        return Path(shutil.copy(compiled[-1], folder))
    with tempfile.TemporaryDirectory() as source:
        copy_tracked(Path(source))
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", f"--wheel-dir={folder}", source]
        _run(pip, 300.0, environment={**os.environ, "KVSTORE_COMPILE": "0"})
    (wheel,) = folder.glob("kvctl-*.whl")
    return wheel


def _run(command, timeout_s, folder=None, environment=None):
    """Runs a command, and asserts that it succeeds. After `timeout_s`, the command and its children are killed."""
    result = subprocess.run(
        ["timeout", "--signal=KILL", str(timeout_s), *command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=folder,
        env=environment,
    )
    assert result.returncode == 0, f"{' '.join(command[:3])}: {result.stdout[-3000:]}"


def _digest(*parts):
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:12]
