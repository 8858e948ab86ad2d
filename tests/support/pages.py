"""Runs the commands of README.md and of the pages under docs/. All blocks of a page run in one shell, as readers
paste them.

    ```sh               is run. A ```text or ```json block after it must equal the output.
    ```sh LABEL         is not run. LABEL is a key of NOT_RUN, which has the reasons.
    ```python           is run by Python.
    ```LANGUAGE FILE    is written to FILE before the first block is run.

A block in a numbered step is indented by four spaces, with its fences.

An indented block that begins with kvstore or kvctl is run, too. If a block has no output on the page, all its
commands must succeed. The ports on the page are replaced by free ones, and replaced back in the output. If a page
does not start kvstore, the test starts a member for it.
"""

import contextlib
import os
import re
import select
import shutil
import signal
import subprocess
import time
from pathlib import Path

from tools.code_blocks import Block, blocks
from tools.launcher.ports import free_ports
from tools.launcher.programs import BIN, clean_environment, debian_packages, require_program

ROOT = Path(__file__).parents[2]
MANUAL_PAGES = sorted(page for page in ROOT.glob("docs/*/*.md") if page.parent.name != "measurements")
NOT_RUN = {
    "docker": "needs a Docker engine; tests/system/containers runs it",
    "dns": "needs a DNS provider; tests/integration/routing/https/test_lego.py runs it",
    "machines": "needs hosts with those addresses",
    "etcd": "needs etcd's own tools; tests/compat/conformance/migration/test_snapshots.py runs the same commands",
    "grpcurl": "needs grpcurl; tests/compat/conformance/test_reflection.py sends the same requests",
    "long": "takes minutes to hours",
    "root": "needs root",
}
INSTALL = "python3.15 -m venv .venv && . .venv/bin/activate && KVSTORE_COMPILE=0 pip install .\n"
_PORT = re.compile(r"(?:127\.0\.0\.[\w$]+|localhost|\[::1?\]|0\.0\.0\.0|--address |--listen )[:@](\d{4,5})\b")
_END_OF_BLOCK = "=== next block ==="
# A background proxy may print its addresses at any time, and the IDs of containers and networks are random.
_NOT_SHOWN = re.compile(r"^((?:listening|status|HTTPS) on .*|[0-9a-f]{64})\n", re.MULTILINE)
_COMMAND = re.compile(
    r"(?:^|[|;&(]) *(?:(?:if|then|until|while|do|!|\w+=\w*) +)*([\w-]+)(?=\s)", re.MULTILINE
)
TIMEOUT_S = 100.0
STOP_TIMEOUT_S = 10.0


def path_of(name):
    """Returns the path in the repository of the page with this file name, without its suffix."""
    (page,) = [page for page in MANUAL_PAGES if page.stem == name]
    return str(page.relative_to(ROOT))


def run(page, folder, *, replaced=None, varying=(), more="", only="", endpoints=(), variables=None):
    """Runs the blocks of a page, and returns the output of each.

    The test fails if an output differs from the page, or if a command fails in a block that shows no output.
    MissingRequirement is raised if a block needs a program of a Debian package that is not installed.

    Args:
        folder: The working directory, which is also searched first for programs.
        replaced: Replacements for text on the page, such as a directory that the test cannot write.
        varying: Patterns of output that differs in each run.
        more: Additional blocks, which are appended to the page.
        only: Blocks to run instead of those on the page.
        endpoints: Running members to use, for a page that starts none.
        variables: Additional environment variables.
    """
    text = (ROOT / page).read_text() + more
    for old, new in (replaced or {}).items():
        assert old in text, f"{page} does not mention {old}"
        text = text.replace(old, new)
    page_ports = sorted({"2379", "2380", *_PORT.findall(text)})
    ports = dict(zip(page_ports, map(str, free_ports(len(page_ports))), strict=True))
    if endpoints:
        ports["2379"] = endpoints[0].rpartition(":")[2]
    page_blocks = blocks(_replace_ports(text, ports))
    for block in page_blocks:
        if block.language != "sh" and block.label:
            (folder / block.label).write_text(block.text)
        assert block.language != "sh" or not block.label or block.label in NOT_RUN, block
    runnable_blocks = [
        block for block in (blocks(_replace_ports(only, ports)) if only else page_blocks) if block.is_runnable
    ]
    _require_programs(runnable_blocks, folder)
    with _session(folder, ports, varying, ",".join(endpoints), variables or {}) as session:
        if not endpoints and not _starts_kvstore(runnable_blocks):
            session.run(Block("sh", "", "kvstore --data-dir store.etcd &\nkvctl get started\n", None))
        to_page_ports = {actual: on_page for on_page, actual in ports.items()}
        return [_replace_ports(session.run(block), to_page_ports) for block in runnable_blocks]


def run_readme(folder, variables=None):
    """Runs the README's examples, without the installation. Fails if they do not print what a reader expects.

    The example that needs Docker is run by tests/system/containers/test_up.py and releases/test_one_host.py.
    """
    # The watch prints in the background, so its output goes to a file, which must be complete before the watch stops.
    replaced = {
        INSTALL: "true\n",
        "--rev 1 &": "--rev 1 >events.txt &",
        "kill %1": "until grep -q hello-from-python events.txt; do sleep 0.1; done\n"
        "kvctl get --prefix /kvstore/routes/web/ >claims.txt; kill %1",
    }
    _, _, keys, python, routed, *_ = run("README.md", folder, replaced=replaced, variables=variables)
    assert keys.splitlines() == ["OK", "greeting", "hello", "OK"], keys
    assert python.splitlines() == ["b'hello-from-python'"], python
    assert routed.splitlines() == ["hello-from-web"], routed
    assert (folder / "claims.txt").read_text() == "", "the quick start did not release its route"
    events, values = (folder / "events.txt").read_text(), ("hello", "goodbye", "hello-from-python")
    assert events == "".join(f"PUT\ngreeting\n{value}\n" for value in values), events


def starts_kvstore(page):
    """Returns whether the page's own commands start a member."""
    return _starts_kvstore(block for block in blocks((ROOT / page).read_text()) if block.is_runnable)


def _starts_kvstore(runnable_blocks):
    return any(re.search(r"^\s*kvstore\b", block.text, re.MULTILINE) for block in runnable_blocks)


def _require_programs(runnable_blocks, folder):
    script = "\n".join(block.text for block in runnable_blocks if block.language != "python")
    for name in sorted(debian_packages().keys() & _COMMAND.findall(script)):
        if not shutil.which(name, path=f"{folder}:{BIN}"):
            require_program(name)


def _replace_ports(text, ports):
    return re.sub(rf"(?<!\d)(?:{'|'.join(ports)})(?!\d)", lambda match: ports[match[0]], text)


class _Session:
    """A running shell."""

    def __init__(self, shell, folder, varying):
        self._shell = shell
        self._varying = varying
        self._failed, self._log = folder / "failed.txt", folder / "log.txt"
        self._buffer = b""

    def run(self, block):
        """Runs a block once, as a reader does, and returns its output. Fails if it differs from the page."""
        output = self._execute(block)
        if block.output is not None:
            assert self._without_varying(output) == self._without_varying(block.output), (
                f"{block.text}prints {output!r}, not {block.output!r}"
            )
        return output

    def _without_varying(self, text):
        for pattern in self._varying:
            text = re.sub(pattern, "*", text)
        return text.rstrip("\n")

    def _execute(self, block):
        text = block.text
        if block.language == "python":
            text = f"python - <<'END_OF_PYTHON'\n{text}END_OF_PYTHON\n"
        shows_errors = block.output is not None and not re.search(r"&$", text, re.MULTILINE)
        errors = "&1" if shows_errors else f">{self._log}"
        on_error = "-" if block.output is not None else f"'echo \"$BASH_COMMAND\" >>{self._failed}'"
        self._shell.stdin.write(
            f"exec 2>{errors}; trap {on_error} ERR\n{{\n{text}\n}} </dev/null; echo '{_END_OF_BLOCK}'\n"
        )
        self._shell.stdin.flush()
        output = self._read_output()
        assert not self._failed.exists(), f"{self._failed.read_text()}{self.error_output}"
        return output

    def _read_output(self):
        deadline = time.monotonic() + TIMEOUT_S
        while (end := self._buffer.find(f"{_END_OF_BLOCK}\n".encode())) < 0:
            left_s = deadline - time.monotonic()
            ready, _, _ = select.select([self._shell.stdout], [], [], max(left_s, 0.0))
            data = os.read(self._shell.stdout.fileno(), 1 << 16) if ready else b""
            assert data, (
                f"{'the shell exited' if ready else 'timed out'}: {self._buffer.decode()}{self.error_output}"
            )
            self._buffer += data
        output, self._buffer = self._buffer[:end], self._buffer[end + len(_END_OF_BLOCK) + 1 :]
        return _NOT_SHOWN.sub("", output.decode())

    @property
    def error_output(self):
        return self._log.read_text()[-4000:] if self._log.exists() else ""


def _session(folder, ports, varying, endpoints, variables):
    """Starts a shell in folder. Environment variables give kvstore and kvctl the ports of this run as defaults."""
    client, peer = f"http://127.0.0.1:{ports['2379']}", f"http://127.0.0.1:{ports['2380']}"
    defaults = {
        "KVCTL_CONFIG": f"{folder}/.config/kvctl/config.yaml",
        "KVCTL_ENDPOINTS": endpoints or client.removeprefix("http://"),
        "ETCD_LISTEN_CLIENT_URLS": client,
        "ETCD_ADVERTISE_CLIENT_URLS": client,
        "ETCD_LISTEN_PEER_URLS": peer,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer,
        "ETCD_INITIAL_CLUSTER": f"default={peer}",
    }
    return running_shell(folder, defaults | variables, varying=varying)


@contextlib.contextmanager
def running_shell(folder, variables, *, varying=(), enter=()):
    """Starts a shell whose home is folder, and yields its session. `enter` is a command that runs the shell."""
    environment = clean_environment()
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise every kvctl would compile its modules again
    environment |= {
        "PATH": f"{folder}:{BIN}:{os.environ['PATH']}:/usr/sbin",
        "HOME": str(folder),
        "GRPC_VERBOSITY": "NONE",  # otherwise grpcio reports every retry on stderr
        "XDG_DATA_HOME": str(folder),
        **variables,
    }
    shell = subprocess.Popen(
        [*enter, "bash"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=folder,
        start_new_session=True,
        env=environment,
    )
    try:
        yield _Session(shell, folder, varying)
    finally:
        _stop(shell)


def _stop(shell):
    """Stops the shell and its background programs: first with SIGTERM, so that announcers can stop their commands, and
    after STOP_TIMEOUT_S with SIGKILL."""
    os.killpg(shell.pid, signal.SIGTERM)
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while select.select([shell.stdout], [], [], max(deadline - time.monotonic(), 0.0))[0]:
        if not os.read(shell.stdout.fileno(), 1 << 16):
            break
    # A program whose output is redirected may still be running.
    while _has_running_process(shell.pid) and time.monotonic() < deadline:
        time.sleep(0.02)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    shell.wait()
    shell.stdout.close()
    with contextlib.suppress(BrokenPipeError):
        shell.stdin.close()


def _has_running_process(group):
    """Returns whether a process group contains a process that is not a zombie."""
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, _, process_group = path.read_bytes().rpartition(b")")[2].split()[:3]
            if int(process_group) == group and state != b"Z":
                return True
    return False
