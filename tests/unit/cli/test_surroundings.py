"""When its environment is faulty, a command prints one line with the cause and no traceback, and exits with a nonzero
status."""

import contextlib
import itertools
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kvstore.cli.commands.txn_parser import read_txn
from tests.support.depth import sample
from tests.support.fixtures.cli_examples import EXAMPLES, LONG_RUNNING
from tests.support.programs import run_kvctl
from tools.launcher.certificates import Authority
from tools.launcher.cluster import running_cluster
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL


def listener(folder: Path, first: bytes = b"", context: ssl.SSLContext | None = None) -> str:
    """Starts a server that sends `first` on each connection and then stays silent. Returns its --endpoints flag."""
    server = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        connections = []
        while True:
            with contextlib.suppress(OSError):  # the client rejects the certificate
                connection = server.accept()[0]
                connections.append(
                    context.wrap_socket(connection, server_side=True) if context else connection
                )
                connections[-1].sendall(first)

    threading.Thread(target=serve, daemon=True).start()
    return f"--endpoints=127.0.0.1:{server.getsockname()[1]}"


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    """Maps the pattern of each expected error message to the flags that provoke it."""
    folder = tmp_path_factory.mktemp("troubles")
    trusted_ca, other_ca = Authority(folder / "a"), Authority(folder / "b")
    pair, expired = trusted_ca.issue("server"), trusted_ca.issue("expired", expired=True)
    contexts = []
    for key_pair in (pair, expired):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(key_pair.cert, key_pair.key)
        contexts.append(context)
    (folder / "text").write_text("no certificate")
    short_timeout = "--command-timeout=100ms"
    with running_cluster(flags=("--bcrypt-cost", "4")) as cluster:
        store = f"--endpoints={cluster.endpoints[0]}"
        for words in ("user add root:p", "user grant-role root root", "auth enable"):
            assert run_kvctl([store, *words.split()])[0] == 0
        yield {
            "Connection refused": ["--endpoints=127.0.0.1:1", short_timeout],
            "no (connection|answer|snapshot)": [listener(folder), short_timeout],
            "the server speaks HTTP/1": [
                listener(folder, b"HTTP/1.1 400 Bad Request\r\n\r\n"),
                short_timeout,
            ],
            "certificate has expired": [listener(folder, context=contexts[1]), f"--cacert={trusted_ca.cert}"],
            "certificate is not accepted: .*--cacert": [
                listener(folder, context=contexts[0]),
                f"--cacert={other_ca.cert}",
            ],
            "open .*/nowhere: no such file": [store, f"--cacert={folder}/nowhere"],
            "is a directory": [store, f"--cacert={folder}"],
            "no certificate in PEM": [store, f"--cacert={folder}/text"],
            "cannot use .*expired.key": [store, f"--cert={pair.cert}", f"--key={expired.key}"],
            "authentication failed": [store, "--user=root:wrong"],
            "no password for user": [store, "--user=root"],
        }


@pytest.mark.deep
def test_every_command_under_every_fault(faults, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    failures = []
    names = [name for name in EXAMPLES if name.split()[0] != "deploy"]  # It rejects --endpoints.
    for name, cause in sample(list(itertools.product(names, faults)), 120):
        status, _, err = run_kvctl(
            [*faults[cause], *EXAMPLES[name]], b"\n\n\n" if name == "txn" else b"p\np\n"
        )
        lines = [line for line in err.decode().splitlines() if not line.endswith("; retrying")]
        if not status or len(lines) != 1 or not re.match(f"(Error: |Failed to ).*{cause}", lines[0]):
            failures.append(f"{name}, {cause}: {status}, {lines}")
    assert not failures, "\n".join(failures)


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(list(LONG_RUNNING), 2))
def test_long_running_command_warns_and_exits_cleanly(name, tmp_path):
    (tmp_path / "template").touch()
    flags = LONG_RUNNING[name].replace("=out template", f"={tmp_path}/out {tmp_path}/template")
    command = [*KVCTL, *name.split(), *flags.split(), "--endpoints=127.0.0.1:1"]
    process = Process(name, "", command, tmp_path / "log")
    process.start()
    try:
        process.wait_output("warning: the store cannot be reached: ")
        process.signal(signal.SIGINT)
        assert process.wait_exit() == 0
    finally:
        process.close()
    assert "Traceback" not in process.log_tail()


@pytest.mark.parametrize(
    ("flag", "stdin", "message"),
    [
        ("--interactive=false", "p\r\n".encode("utf-16"), "the password on stdin is not UTF-8"),
        ("--interactive=false", b"\xef\xbb\xbf\r\n", "empty password"),
        ("--interactive", b"\n", "empty password"),
        ("--interactive", b"one\nother\n", "given passwords are different"),
    ],
)
def test_passwords_that_are_refused(flag, stdin, message):
    status, _, err = run_kvctl(["user", "add", "a", flag], stdin)
    assert (status, err.decode()) == (128, f"Error: {message}\n")


def kvctl(*words, output="/dev/null"):
    """Runs kvctl in a subprocess. Returns the exit status and the lines on stderr."""
    with open(output, "wb") as out:
        command = [sys.executable, "-m", "kvstore.cli.main", *words]
        result = subprocess.run(command, stdout=out, stderr=subprocess.PIPE, text=True, timeout=30)
    return result.returncode, result.stderr.splitlines()


@pytest.mark.parametrize("words", [("version",), ("options",), ("help", "get"), ("completion", "bash")])
def test_output_that_cannot_be_written(words):
    expected = ["Error: cannot write the output: No space left on device"]
    assert kvctl(*words, output="/dev/full") == (1, expected)


@pytest.mark.slow
def test_a_port_that_is_taken():
    with socket.create_server(("127.0.0.1", 0)) as occupying_socket:
        address = f"127.0.0.1:{occupying_socket.getsockname()[1]}"
        words = ("route", "builtin", "--service", "web", "--listen", address, "--endpoints", "127.0.0.1:1")
        status, lines = kvctl(*words)
    assert status == 1
    assert lines[-1].startswith(f"Error: cannot listen on {address}: ")
    assert not any("Traceback" in line for line in lines)


def test_a_transaction_may_be_indented():
    text = '    version("k") = "0"\n  \n\tput k made  \n  \n    get k\n \r\n'
    request = read_txn(iter(text.splitlines(keepends=True)))
    assert (len(request.compare), len(request.success), len(request.failure)) == (1, 1, 1)
    assert request.success[0].request_put.value == b"made"
