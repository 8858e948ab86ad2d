"""Builds the project's image without an image registry.

Stand-ins for the base images are built from Debian's packages and conda-forge's Python, and tagged with the names that
the Dockerfile expects. The dependencies are installed from downloaded wheels. The systems and the wheels are cached in
.cache, and rebuilt when their package lists change.
"""

import os
import re
import shutil
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.debian import CACHE, PYTHON, base_archive, digest, exclusive, run
from tests.system.installed import copy_tracked

ROOT = Path(__file__).parents[3]
BASE, BUILD_BASE = f"python:{PYTHON}-slim-trixie", f"python:{PYTHON}-bookworm"
OLDER_BASE = f"python:{PYTHON}-slim-bookworm"
"""A base on which users' own images copy /opt/kvstore."""
HAPROXY = "haproxy:2.8"
IMAGE = "kvstore"
BUILD_PACKAGES = "ca-certificates,haproxy,gcc,libc6-dev"
RUNTIME_PACKAGES = "ca-certificates,netbase"
HAPROXY_DOCKERFILE = f"""\
FROM {BUILD_BASE}
CMD ["haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]
"""
EXTRAS = re.findall(r"whl\)\[(.*)\]", (ROOT / "Dockerfile").read_text())[0].split(",")


def build_all(engine):
    """Builds the base images and IMAGE. The build has no network, as the Dockerfile's first comment describes."""
    build_bases(engine)
    with tempfile.TemporaryDirectory() as folder:
        copy_with_wheels(Path(folder))
        options = ["--build-arg=PIP_NO_INDEX=1", "--build-arg=PIP_FIND_LINKS=/src/wheels"]
        engine.docker("build", "--network=none", *options, "--tag", IMAGE, folder, timeout_s=900.0)


def download():
    """Fills the cache, and returns the paths of the archives of Debian 12 and Debian 13."""
    with ThreadPoolExecutor() as pool:
        bookworm = pool.submit(base_archive, BUILD_PACKAGES, "bookworm")
        trixie = pool.submit(base_archive, RUNTIME_PACKAGES, "trixie")
        wheels()
        return bookworm.result(), trixie.result()


def build_bases(engine):
    """Builds the images BASE, BUILD_BASE, OLDER_BASE and HAPROXY."""
    for archive, image in zip(download(), (BUILD_BASE, BASE)):
        engine.docker("import", str(archive), image, timeout_s=300.0)
    engine.docker("tag", BUILD_BASE, OLDER_BASE)
    build_from_text(engine, HAPROXY, HAPROXY_DOCKERFILE)


def build_from_text(engine, image, dockerfile):
    """Builds an image from the text of a Dockerfile that needs no other file."""
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "Dockerfile").write_text(dockerfile)
        engine.docker("build", "--network=none", "--tag", image, folder, timeout_s=300.0)


def copy_with_wheels(folder):
    """Copies the working tree to `folder`, and puts the wheels of the project and its dependencies into wheels/."""
    copy_tracked(folder)
    shutil.copytree(wheels(), folder / "wheels")
    project_wheel(folder / "wheels")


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
        run(["sh", "-c", command], timeout_s, folder, {**engine.environment, "PATH": path})


def wheels():
    """Returns a directory with the wheels of all of the image's dependencies."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    requirements = [*project["build-system"]["requires"], *project["project"]["dependencies"]]
    for extra in EXTRAS:
        requirements += project["project"]["optional-dependencies"][extra]
    folder = CACHE / f"wheels-{PYTHON}-{digest(*requirements)}"
    with exclusive(folder):
        if folder.exists():
            return folder
        with tempfile.TemporaryDirectory(dir=CACHE) as unfinished:
            pip = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
            run([*pip, "--dest", f"{unfinished}/wheels", *requirements], timeout_s=300.0)
            (Path(unfinished) / "wheels").rename(folder)
    return folder


def project_wheel(folder):
    """Puts the project's wheel into `folder`, and returns its path. The wheel is the newest compiled one from `make
    wheel` if dist/ has one, and otherwise a new uncompiled one."""
    pattern = f"kvctl-*-cp{PYTHON.replace('.', '')}-*.whl"
    compiled = sorted((ROOT / "dist").glob(pattern), key=lambda path: path.stat().st_mtime)
    if compiled:
        return Path(shutil.copy(compiled[-1], folder))
    with tempfile.TemporaryDirectory() as source:
        copy_tracked(Path(source))
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", f"--wheel-dir={folder}", source]
        pip += ["--no-index", f"--find-links={wheels()}"]
        run(pip, 300.0, environment={**os.environ, "KVSTORE_COMPILE": "0"})
    (wheel,) = folder.glob("kvctl-*.whl")
    return wheel
