"""Installs Debian systems into directories, from the mirror in this host's apt sources.

Debian 12 and 13 have no package of the Python that kvstore needs, so the systems get conda-forge's build.
"""

import contextlib
import fcntl
import hashlib
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path

from tools.launcher.programs import MissingRequirement, require_program

CACHE = Path(__file__).parents[2] / ".cache" / "containers"
PYTHON = "3.15"
"""The version of Python in the systems."""
PYTHON_PREFIX = f"/usr/local/python{PYTHON}"
"""In /usr/local itself, conda-forge's libraries and programs, such as OpenSSL, would take precedence over Debian's."""


def host_suite():
    """Returns the Debian suite that this host runs, such as bookworm or sid."""
    if Path("/etc/debian_version").read_text().strip().endswith("/sid"):
        return "sid"
    return platform.freedesktop_os_release()["VERSION_CODENAME"]


def mirror():
    """Returns the URL of the Debian mirror in this host's apt sources. Raises MissingRequirement."""
    command = ["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    for url in subprocess.check_output(command, text=True).split():
        if url.endswith("/debian/"):
            return url
    raise MissingRequirement(
        "this host's apt sources have no Debian mirror: expected a URL that ends in /debian"
    )


def bootstrap(root, suite, packages):
    """Installs a minimal system with a comma-separated list of packages into the directory `root`."""
    # A mount namespace, so that no mount is left behind.
    command = ["unshare", "--mount", require_program("debootstrap"), "--variant=minbase"]
    run([*command, f"--include={packages}", suite, str(root), mirror()], timeout_s=900.0)


def install_python(root):
    """Installs Python into the system in the directory `root`. As in Python's official images, its programs are in
    /usr/local/bin, it trusts the system's certificate authorities, and pip may install packages globally."""
    prefix = root / PYTHON_PREFIX.removeprefix("/")
    command = [require_program("micromamba"), "create", "--yes", "--quiet", "--always-copy"]
    command += [f"--prefix={prefix}", f"--relocate-prefix={PYTHON_PREFIX}"]
    run(
        [*command, "--override-channels", "--channel=conda-forge", f"python={PYTHON}", "pip"], timeout_s=900.0
    )
    for name in ("python", "python3", f"python{PYTHON}", "pip"):
        (root / "usr/local/bin" / name).symlink_to(f"{PYTHON_PREFIX}/bin/{name}")
    (prefix / "ssl/cert.pem").unlink()
    (prefix / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")
    # Copying has made the bytecode stale. Every process would compile its imports, which costs time and memory.
    library = f"{PYTHON_PREFIX}/lib/python{PYTHON}"
    run(["chroot", str(root), "/usr/local/bin/python", "-m", "compileall", "-q", library], timeout_s=300.0)


def base_archive(packages, suite):
    """Returns the path of a cached tar file with a minimal system that has the packages and Python."""
    archive = CACHE / f"{suite}-{digest(packages, PYTHON)}.tar.gz"
    with exclusive(archive):
        if archive.exists():
            return archive
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            root = Path(folder) / "root"
            bootstrap(root, suite, packages)
            install_python(root)
            for cache_directory in ("var/cache/apt/archives", "var/lib/apt/lists"):
                shutil.rmtree(root / cache_directory, ignore_errors=True)
            unfinished = Path(folder) / "base.tar.gz"
            # Otherwise the containerd image store would compress the archive at every import.
            pack = ["tar", "--one-file-system", "--use-compress-program=gzip -1", "-C", str(root)]
            run([*pack, "-cf", str(unfinished), "."], timeout_s=300.0)
            unfinished.rename(archive)
    return archive


@contextlib.contextmanager
def exclusive(path):
    """Keeps other test workers from creating the cache entry at `path` during the block."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def run(command, timeout_s, folder=None, environment=None):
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


def digest(*parts):
    """Returns a short hash of strings, for the name of a cache entry."""
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:12]
