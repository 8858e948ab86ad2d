"""Runs one member in a separate process, for tests."""

import contextlib
import importlib.util
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path

from kvstore.client import ClientError
from kvstore.client.sync import Client
from kvstore.shared.system.reserved_port import reserved_port

START_TIMEOUT_S = 30.0
POLL_S = 0.005

_PACKAGE_PARENT = str(Path(__file__).parents[2])
_RUN_TETHERED = """
import os, signal, sys, threading, time

def stop_when_orphaned(parent_pid):
    while os.getppid() == parent_pid:
        time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGTERM)

if (package_parent := sys.argv.pop(1)) not in sys.path:
    sys.path.insert(0, package_parent)
threading.Thread(target=stop_when_orphaned, args=(int(sys.argv.pop(1)),), daemon=True).start()
from kvstore.__main__ import main
sys.exit(main())
"""
"""A program that runs a member until its parent exits. It polls the parent's PID, because the alternatives are
unreliable: a pipe would stay open in the parent's forked children, and Linux's parent death signal is sent as soon as
the thread that started the member ends.
"""
_RUN_PROGRAM_TETHERED = """
import os, signal, sys, time

_, program, parent_pid, *flags = sys.argv
member_pid = os.getpid()
if os.fork():
    os.environ.pop("PYTHONPATH", None)  # The client's package would hide the server's.
    os.execv(program, [program, *flags])
while os.getppid() == member_pid:
    try:
        os.kill(int(parent_pid), 0)
    except OSError:
        os.killpg(0, signal.SIGTERM)
    time.sleep(0.1)
"""
"""The same for an installed `kvstore` program. A child process does the polling, so that signals reach the member."""


class MemberFailed(Exception):
    """The member exited or did not respond in time. The message includes the end of its log."""


class RunningMember:
    """A running member. `endpoint` is the HOST:PORT for clients, and `folder` is the directory that contains its data
    and log. Use `kill()` and `start()` to test how an application handles a restart of the store. The data survives the
    restart."""

    def __init__(self, folder: Path, flags: Sequence[str]) -> None:
        self._launcher = _RUN_TETHERED, _PACKAGE_PARENT
        if importlib.util.find_spec("kvstore.member") is None:
            if (program := shutil.which("kvstore")) is None:
                raise MemberFailed(
                    "kvctl-client contains no server, and there is no `kvstore` program on PATH: install the full "
                    "distribution outside this environment, for example with `pipx install .` in a clone of kvstore"
                )
            self._launcher = _RUN_PROGRAM_TETHERED, os.path.abspath(program)
        self.folder = folder
        self._owner_pid = 0  # the process that started the member
        # The reservations outlive each process, so that no other program takes a port during a restart.
        reservations = contextlib.ExitStack()
        self._release_ports = weakref.finalize(self, reservations.close)
        client_port, peer_port = (reservations.enter_context(reserved_port()) for _ in range(2))
        self.endpoint = f"127.0.0.1:{client_port}"
        peer_url = f"http://127.0.0.1:{peer_port}"
        self._flags = [
            *("--data-dir", str(folder / "data")),
            *("--listen-client-urls", f"http://{self.endpoint}"),
            *("--advertise-client-urls", f"http://{self.endpoint}"),
            *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
            *("--initial-cluster", f"default={peer_url}", *flags),
        ]
        self._process: subprocess.Popen[bytes] | None = None

    def client(self) -> Client:
        """Returns a new synchronous client that is connected to this member."""
        return Client(self.endpoint)

    def clear(self) -> None:
        """Deletes every key."""
        with self.client() as client:
            client.delete("", prefix=True)

    def reset(self) -> None:
        """Starts the member if necessary, and deletes every key. If a test has left users, roles or authentication
        behind, the member restarts with an empty data directory."""
        self.start()
        with contextlib.suppress(ClientError), self.client() as client:
            if not client.users() and not client.roles():
                return self.clear()
        self.kill()
        shutil.rmtree(self.folder / "data")
        self.start()

    def start(self) -> None:
        """Starts the member unless it is running, and waits until it responds. Raises `MemberFailed` if it does not."""
        if self._process is not None and (self._owner_pid != os.getpid() or self._process.poll() is None):
            return
        # With NOTIFY_SOCKET, the member would report its own start and stop as those of the enclosing service.
        excluded = ("ETCD_", "KVSTORE_", "NOTIFY_SOCKET")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(excluded)}
        # -P keeps files such as raft.py in the working directory from replacing the member's modules. The new session
        # keeps Ctrl-C from stopping the member before the application has finished with it.
        command = [sys.executable, "-P", "-c", *self._launcher, str(os.getpid()), *self._flags]
        self._owner_pid = os.getpid()
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self._is_healthy():
            if self._process.poll() is not None:
                raise MemberFailed(
                    f"the member exited with exit status {self._process.returncode}:\n{self._log_tail()}"
                )
            if time.monotonic() > deadline:
                self.kill()
                raise MemberFailed(
                    f"the member did not respond within {START_TIMEOUT_S:g} s:\n{self._log_tail()}"
                )
            time.sleep(POLL_S)

    def stop(self) -> None:
        """Stops the member with SIGTERM."""
        self._signal_and_wait(signal.SIGTERM)

    def kill(self) -> None:
        """Kills the member with SIGKILL, to simulate a crash."""
        self._signal_and_wait(signal.SIGKILL)

    def _signal_and_wait(self, signal_number: int) -> None:
        if self._owner_pid != os.getpid():  # The member belongs to the parent of this process.
            return
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(signal_number)
            process.wait()

    def _is_healthy(self) -> bool:
        host, _, port = self.endpoint.partition(":")
        with contextlib.suppress(OSError), socket.create_connection((host, int(port)), timeout=1) as sock:
            sock.sendall(b"GET /health HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
            return b" 200 " in sock.recv(64)
        return False

    def _log_tail(self) -> str:
        return (self.folder / "log").read_text(errors="replace")[-2000:]


def free_port() -> int:
    """Returns a port that is currently unused. Another process can take it at any time."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


@contextlib.contextmanager
def running_member(*flags: str, folder: str | os.PathLike[str] | None = None) -> Iterator[RunningMember]:
    """Runs a member in a separate process for the duration of a block.

        from kvstore.testing import running_member

        with running_member() as member, member.client() as client:
            client.put("greeting", "hello")

    `flags` are additional command-line flags for `kvstore`. If `folder` is given, the data is stored in that directory
    and kept after the block exits. Otherwise the data is deleted.

    With the client-only distribution, the member is the `kvstore` program on PATH.

    The member also stops if this process is killed. It keeps running when a forked process exits the block."""
    directory = Path(tempfile.mkdtemp(prefix="kvstore-") if folder is None else folder)
    directory.mkdir(parents=True, exist_ok=True)
    pid = os.getpid()
    try:
        member = RunningMember(directory, flags)
        try:
            member.start()
            yield member
        finally:
            member.stop()
            member._release_ports()
    finally:
        if folder is None and pid == os.getpid():
            shutil.rmtree(directory)
