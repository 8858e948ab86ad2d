"""A Debian sid system in a directory, with the newer programs of Debian experimental and conda-forge."""

import datetime
import os
import shlex
import shutil
import subprocess
from pathlib import Path

from tests.system import debian
from tests.system.installed import ROOT, copy_tracked
from tools.launcher.programs import package_rows, require_program

TREE = "/src"
CONDA = "/opt/conda-forge"
"""The prefix of conda-forge's programs. It is not on PATH, so that a part of the run can choose between versions."""
CONDA_PACKAGES = ("python", "pip", "caddy", "nginx", "docker-cli", "docker-compose")
FROM_EXPERIMENTAL = ("haproxy", "nginx", "podman", "netavark", "aardvark-dns")
"""apt takes one of these packages from sid while experimental does not have it."""
ADDITIONAL_PACKAGES = ("crun", "docker-buildx", "docker-cli", "netbase", "passt", "procps", "tzdata")
OMITTED_PACKAGES = """chromium chromium-driver default-jdk-headless etcd-client lego libnss3-tools nginx-light
    nodejs npm postgresql prometheus python3-venv wrk""".split()
"""The tests that run here do not need these packages."""
CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
APT_SETTINGS = ("Acquire::http", "Acquire::https", "Acquire::Check-Date", "Acquire::Check-Valid-Until")
INHERITED = ("PIP_INDEX_URL", "PIP_DEFAULT_TIMEOUT", "http_proxy", "https_proxy", "no_proxy", "TERM")
DOCKERD = """\
#!/bin/sh
# The defaults of a new Docker 29 installation.
export DOCKER_MIN_API_VERSION=1.44
exec /usr/sbin/dockerd --feature=containerd-snapshotter=true --default-ulimit="nofile=1024:$(ulimit -Hn)" "$@"
"""
# chroot is not enough, because a process that joins a mount namespace starts at that namespace's root. systemd and
# Podman require cgroup v2, which the host may not have mounted. /tmp is in memory, as it is by default since Debian 13.
ENTER = """
mount --bind "$0" "$0"; cd "$0"
mount -t proc proc proc; mount --rbind /dev dev; mount -t sysfs sysfs sys; mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs -o mode=755 none run; mount -t tmpfs -o size=75% none tmp; mount --bind "$1" var/cache/kvstore; shift
pivot_root . mnt; umount --lazy /mnt; cd /src
exec "$@"
"""


class Root:
    """The system. It is kept in .cache for the rest of the day, or until this module or the package list changes."""

    def __init__(self):
        self._packages = [row[1] for row in package_rows() if row[1] not in OMITTED_PACKAGES]
        self.path = ROOT / ".cache" / "current"
        self._stamp = debian.digest(str(datetime.date.today()), Path(__file__).read_text(), *self._packages)

    def install(self):
        """Installs the system, unless it is up to date. Raises CalledProcessError."""
        stamp = self.path / "stamp"
        if stamp.exists() and stamp.read_text() == self._stamp:
            return
        shutil.rmtree(self.path, ignore_errors=True)
        self.path.mkdir(parents=True)
        for archive in debian.CACHE.glob("sid-*"):  # the systems that the tests of the units boot
            archive.unlink()
        debian.bootstrap(self.path, "sid", "ca-certificates")
        debian.install_python(self.path)
        self._write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n", 0o755)  # starts no daemon
        self._write("/usr/local/sbin/dockerd", DOCKERD, 0o755)
        self._write("/etc/dpkg/dpkg.cfg.d/no-fsync", "force-unsafe-io\n")
        self._write(
            "/etc/apt/apt.conf.d/99host",
            subprocess.check_output(["apt-config", "dump", *APT_SETTINGS], text=True),
        )
        self._write("/etc/apt/sources.list.d/experimental.list", f"deb {debian.mirror()} experimental main\n")
        for directory in (TREE, "/var/cache/kvstore"):
            self._inside(directory).mkdir()
        for name in ("/etc/hosts", "/etc/resolv.conf", CA_BUNDLE):
            shutil.copyfile(name, self._inside(name))
        shutil.copy(require_program("micromamba"), self._inside("/usr/local/bin"))
        install = "apt-get install -qq --no-install-recommends -o Dpkg::Use-Pty=0"
        self.run(
            f"""export DEBIAN_FRONTEND=noninteractive
            apt-get update -qq
            {install} --target-release experimental {shlex.join(FROM_EXPERIMENTAL)} >/dev/null
            {install} {shlex.join([*self._packages, *ADDITIONAL_PACKAGES])} >/dev/null
            micromamba create --yes --quiet --prefix {CONDA} --override-channels --channel conda-forge \\
                {shlex.join(CONDA_PACKAGES)}"""
        ).check_returncode()
        stamp.write_text(self._stamp)

    def copy_tree(self):
        """Replaces the system's checkout by a copy of the working tree and its history. Its .venv is kept."""
        tree = self._inside(TREE)
        for entry in tree.iterdir():
            if entry.name != ".venv":
                subprocess.run(["rm", "-rf", entry], check=True)
        subprocess.run(["git", "clone", "--quiet", "--bare", ROOT, tree / ".git"], check=True)
        copy_tracked(tree)
        (tree / ".cache").mkdir()
        (tree / ".cache" / debian.CACHE.name).symlink_to("/var/cache/kvstore")
        for words in (["config", "core.bare", "false"], ["add", "--all"]):
            subprocess.run(["git", "-C", tree, *words], check=True)

    def run(self, script):
        """Runs a bash script in the system's checkout, and returns its CompletedProcess.

        The script shares this host's network, so that apt and pip reach the same mirrors. Its processes end with it.
        """
        variables = {name: os.environ[name] for name in INHERITED if name in os.environ}
        variables |= dict.fromkeys(("PIP_CERT", "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"), CA_BUNDLE)
        variables |= {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root"}
        variables |= {"LANG": "C.UTF-8", "REQUIRE_ALL": "1"}
        debian.CACHE.mkdir(parents=True, exist_ok=True)
        command = ["unshare", "--mount", "--pid", "--cgroup", "--fork", "--kill-child"]
        command += ["sh", "-ec", ENTER, self.path, debian.CACHE]
        # bash reaps orphans as PID 1. The last command keeps it from replacing itself by the one before.
        return subprocess.run(
            [*command, "bash", "-ec", f"{script}\ntrue"], env=variables, stdin=subprocess.DEVNULL
        )

    def _inside(self, name):
        return self.path / name.removeprefix("/")

    def _write(self, name, text, mode=0o644):
        self._inside(name).write_text(text)
        self._inside(name).chmod(mode)
