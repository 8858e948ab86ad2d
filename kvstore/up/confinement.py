"""Runs the proxy as an unprivileged user, who gets nothing from the host's directory but the proxy's own files.

The proxy inherits descriptors instead of opening paths, so no permission has to be widened, and the operator's files
can stay readable by root alone. It reads in-memory copies, which the supervisor keeps up to date, and writes its access
log to a pipe. Only its state directory changes its owner.
"""

import os
import stat
import sys
lazy import subprocess
lazy from pathlib import Path

from kvstore.shared.system.memory_files import memory_file
from kvstore.up.parts import ENDPOINTS_VARIABLE
from kvstore.up.plan import DESCRIPTORS, Program

USER_ID = 65531
"""The proxy's user and group. Debian and systemd leave this number unassigned, whereas other services run as nobody."""
_CAPABILITIES = {"CAP_CHOWN": 0, "CAP_KILL": 5, "CAP_SETGID": 6, "CAP_SETUID": 7}
_READ_FLAGS = ("--secret-file", "--tls-cert", "--tls-key", "--acme-cacert", "--acme-eab-key-file")
_TLS_FILES = {"KVCTL_CACERT": "ca.crt", "KVCTL_CERT": "client.crt", "KVCTL_KEY": "client.key"}
_OF_OTHER_PARTS = ("KVSTORE_", "ETCD_", "AWS_", "DOCKER_")  # These variables may contain credentials.
_pipe_contents: dict[str, bytes] = {}  # by path, because a pipe can be read only once


def prepare(state_directory: str) -> str:
    """Prepares for confine(). Returns a warning if the proxy cannot be confined, because an upgrade must not take
    working sites down. Raises OSError."""
    if os.geteuid():
        return "the proxy runs as your user, and can read the cluster's keys; start kvctl up as root to confine it"
    if obstacle := _obstacle() or _give_away(state_directory):
        return f"the proxy runs as root, because {obstacle}"
    return ""


def confine(proxy: Program, state_directory: str) -> None:
    """Changes the program so that it runs as USER_ID. Raises OSError."""
    try:
        _replace_paths(proxy, state_directory)
    except OSError:
        proxy.close()
        raise
    proxy.user_id = USER_ID


def _replace_paths(proxy: Program, state_directory: str) -> None:
    variables = {
        name: value for name, value in proxy.environment.items() if not name.startswith(_OF_OTHER_PARTS)
    }
    if certs := variables.pop("KVCTL_CERTS_DIR", ""):
        variables |= {variable: os.path.join(certs, name) for variable, name in _TLS_FILES.items()}
    copies = {
        name: _copy(proxy, variables[name])
        for name in (*_TLS_FILES, ENDPOINTS_VARIABLE)
        if variables.get(name)
    }
    proxy.environment = variables | copies | {"HOME": "/", "KVCTL_CONFIG": os.devnull}
    words, proxy.command = iter(proxy.command), []
    for word in words:
        flag, equals, path = word.partition("=")
        if flag in (*_READ_FLAGS, "--access-log"):
            path = path if equals else next(words)
            word = f"{flag}={path and (_copy if flag in _READ_FLAGS else _log_pipe)(proxy, path)}"
        proxy.command.append(word)
    descriptor = os.open(state_directory, getattr(os, "O_PATH", 0) | os.O_DIRECTORY)
    proxy.command.append(f"--state-dir={_inherit(proxy, descriptor, state_directory)}")


def _obstacle() -> str:
    """Returns why the proxy cannot run as USER_ID and what to do, or ""."""
    effective = int(Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0], 16)
    if missing := [name for name, bit in _CAPABILITIES.items() if not effective >> bit & 1]:
        return f"kvctl up lacks {', '.join(missing)}: install the current kvstore-up.service, or add the capabilities"
    try:
        subprocess.run(
            # Finding the modules is enough, and faster than importing them.
            [
                sys.executable,
                "-P",
                "-c",
                "import kvstore.up, importlib.util as u; open(u.find_spec('click').origin)",
            ],
            cwd="/",
            user=USER_ID,
            group=USER_ID,
            extra_groups=[],
            capture_output=True,
            check=True,
        )
    except OSError, subprocess.CalledProcessError:
        return f"user {USER_ID} cannot run kvstore with {sys.executable}: install both where all users can read them"
    return ""


def _give_away(directory: str) -> str:
    """Makes USER_ID the owner of the state directory and its files. Returns why that has failed, or ""."""
    try:
        os.makedirs(directory, 0o700, exist_ok=True)
        # Root never touches what is inside once the proxy can write there.
        if os.stat(directory).st_uid != USER_ID:
            for name in {"directory.json", "certificates.json", "proxy.secret"}.intersection(
                os.listdir(directory)
            ):
                os.lchown(os.path.join(directory, name), USER_ID, USER_ID)
            os.chown(directory, USER_ID, USER_ID)
    except OSError as error:
        return f"{directory} cannot be given to user {USER_ID}: {error.strerror}"
    return ""


def _inherit(proxy: Program, descriptor: int, path: str) -> str:
    """Passes a descriptor that stands for `path` to the proxy, and returns the path at which the proxy finds it."""
    proxy.paths[descriptor] = os.path.abspath(path)
    return f"{DESCRIPTORS}{descriptor}"


def _copy(proxy: Program, path: str) -> str:
    if (content := _pipe_contents.get(path)) is None:
        with open(path, "rb") as original:
            content = original.read()
            if not stat.S_ISREG(os.fstat(original.fileno()).st_mode):
                _pipe_contents[path] = content
    with memory_file(content) as copy:
        descriptor = os.dup(copy.fileno())
    if path not in _pipe_contents:
        proxy.copies.append(descriptor)
    os.fchmod(descriptor, 0o444)  # The file has no name, so only the proxy can open it.
    return _inherit(proxy, descriptor, path)


def _log_pipe(proxy: Program, path: str) -> str:
    if path in ("-", "/dev/stdout", "/dev/stderr"):
        return "-"
    open(path, "ab").close()
    reader, writer = os.pipe()
    os.fchmod(writer, 0o622)
    proxy.appended[reader] = os.path.abspath(path)
    return _inherit(proxy, writer, path)
