"""Hints work as typed, and what kvctl adds on a terminal does not reach scripts."""

import contextlib
import json
import os
import pty
import re
import subprocess

import pytest

from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.programs import BIN, KVCTL, clean_environment
from tools.launcher.waiting import wait_for


@pytest.fixture(scope="module")
def member():
    with running_cluster() as cluster:
        cluster.members[0].calls.put(b"cfg/a", b"1")
        yield cluster.members[0]


@pytest.fixture
def shell(member):
    """Returns a function that runs a command line, and returns its exit status, stdout and stderr. By default, stdin
    and stderr are a terminal, on which the user has entered `typed`."""

    def run(line, *, typed="", on_terminal=True):
        variables = {"PATH": f"{BIN}:{os.environ['PATH']}", "KVCTL_ENDPOINTS": member.endpoint}
        controller, terminal = pty.openpty()
        with open(controller, "r+b", buffering=0) as screen:
            with open(terminal):
                screen.write(typed.encode())
                result = subprocess.run(
                    ["timeout", "30", "sh", "-c", line],
                    env=clean_environment() | variables,
                    stdin=terminal,
                    stdout=subprocess.PIPE,
                    stderr=terminal if on_terminal else subprocess.PIPE,
                )
            err = result.stderr or b""
            with contextlib.suppress(OSError):  # Linux reports the end of a terminal's output as an error.
                while on_terminal and (data := screen.read(4096)):
                    err += data
        return result.returncode, result.stdout.decode(), err.decode()

    return run


def suggestion(text):
    """Returns the words that a message tells the user to type."""
    match = re.search(r"did you mean (.*)\?|`(.*?)`|try (.*\S)|put (\S+) before", text)
    assert match, text
    return match[match.lastindex]


# Each row has a mistake, the corrected line with {} for the suggestion, and a part of that line's output.
HINTS = [
    ("kvctl get --prefix --keys-only", "{}", "cfg/a"),
    ("kvctl health", "kvctl {}", "is healthy"),
    ("kvctl services web", "kvctl {} -w json", "[]"),
    ("kvctl register web", "{}", "Usage: kvctl announce"),
    ("kvctl route nginx", "{}", "nginx -s reload"),
    ("kvctl get cfg/ --recursive", "kvctl get cfg/ {}", "cfg/a"),
    ("kvctl get cfg/a -w yaml", "kvctl get cfg/a {}", '"kvs"'),
    ("kvctl watch", "{} --rev 1 | head -2", "cfg/a"),
    ("kvctl lease grant 2m", "{}", "TTL(120s)"),
    ("kvctl announce w --port 9000", "kvctl announce w {0} --check none -- echo {0}", ":9000"),
    ("kvctl announce w --ttl 10", "kvctl announce w --address :1 --check none --ttl {0} -- echo {0}", "10s"),
    (
        "kvctl announce w --address :1 --sticky echo --port 1",
        "kvctl announce w --address :1 --check none {} echo --port 1",
        "--port 1",
    ),
    ("kvstore put a 1", "{}", "Usage: kvctl put"),
]


@pytest.mark.deep
@pytest.mark.parametrize(("mistake", "corrected", "expected"), HINTS, ids=[row[0] for row in HINTS])
def test_a_hint_works_as_typed(shell, mistake, corrected, expected):
    status, _, err = shell(mistake)
    assert status != 0
    status, out, err = shell(corrected.format(suggestion(err)))
    assert status == 0 and expected in out, err


@pytest.mark.deep
@pytest.mark.parametrize(
    ("line", "typed", "status", "for_scripts", "addition"),
    [
        ("kvctl put a=1", "1\n\x04\x04", 0, "", 'Type the value of the key "a=1"'),
        ("kvctl txn", "\n\n\n", 0, "", "Type the failure requests"),
        ("echo | kvctl txn", "", 3, "Error: EOF\n", "empty line"),
        ("kvctl watch", "", 128, "Error: bad number of arguments\n", "Hint"),
        ("kvctl get a -w yaml", "", 4, "Error: unsupported output format\n", "Hint"),
        ("kvstore put", "", 2, "'put' is not a valid flag\nkvstore --help lists the flags.\n", "Hint"),
    ],
)
def test_only_a_terminal_gets_the_addition(shell, line, typed, status, for_scripts, addition):
    terminal_status, out, err = shell(line, typed=typed)
    assert terminal_status == status and addition in err
    assert shell(line, typed=typed, on_terminal=False) == (status, out, for_scripts)


@pytest.mark.slow
def test_correct_commands_print_nothing_extra_on_a_terminal(shell):
    line = r"echo 1 | kvctl put q && kvctl del q --prefix && printf '\n\n\n' | kvctl txn"
    assert shell(line) == (0, "OK\n1\nSUCCESS\n", "")


@pytest.mark.slow
def test_a_deleted_range_is_restored_by_the_hint_of_undo(shell, member):
    member.calls.put(b"range/m", b"kept")
    assert shell("kvctl del --range range/a range/z") == (0, "1\n", "")
    status, _, err = shell(f"kvctl undo {member.calls.range(b'range/m').header.revision}")
    assert status == 1
    assert shell(f"kvctl {suggestion(err)}", typed="y\n")[0] == 0
    assert member.calls.range(b"range/m").kvs


@pytest.mark.slow
def test_a_watch_exits_when_its_reader_does(member):
    command = [*KVCTL, f"--endpoints={member.endpoint}", "watch", "piped", "--rev=1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=clean_environment()) as watch:
        try:
            for _ in range(2):
                member.calls.put(b"piped", b"1")
                assert watch.stdout.read(12) == b"PUT\npiped\n1\n"
            watch.stdout.close()
            assert watch.wait(10) == 1
        finally:
            watch.kill()


@pytest.mark.slow
def test_the_log_is_json_in_an_ascii_locale(tmp_path):
    log, environment = tmp_path / "log", clean_environment() | {"PYTHONIOENCODING": "ascii"}
    command = new_member("café", tmp_path).command
    with log.open("wb") as file, subprocess.Popen(command, stderr=file, env=environment) as server:
        try:
            wait_for(lambda: b"ready to serve" in log.read_bytes(), "the member's start")
        finally:
            server.terminate()
    assert "café" in str([json.loads(line) for line in log.read_bytes().splitlines()])
