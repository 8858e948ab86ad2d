"""Uses the client in the master processes of real uWSGI and gunicorn."""

import contextlib
import os
import signal
import site
import sys
from pathlib import Path

import pytest

from kvstore.client.sync import Client
from tests.support.http import fetch
from tests.system.python.environments import Environment
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import clean_environment
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.deep

ROOT = Path(__file__).parents[3]
HOOKS = "py-call-uwsgi-fork-hooks"
ADVICE = f"--lazy-apps or, if the client does not use TLS, --{HOOKS}"
APPLICATION = """
import os
from dataclasses import dataclass
from kvstore.client.sync import Client

@dataclass(frozen=True)
class Settings:
    greeting: str = "default"

client = Client(os.environ["STORE"])
settings = client.view("config/").start().decoded(Settings)
Client(os.environ["STORE"]).view("other/").start()
os.write(2, b"application loaded\\n")

def application(environ, respond):
    respond("200 OK", [])
    return [f"{os.getpid()} {settings.get().greeting}".encode()]
"""
GUNICORN_CONFIG = """
import os
from kvstore.client.sync import Client

client = Client(os.environ["STORE"])
client.delete("exits/", prefix=True)

def child_exit(server, worker):
    client.put(f"exits/{worker.pid}", "")
"""


@pytest.fixture(scope="module")
def client():
    with running_cluster() as cluster, Client(cluster.endpoints) as store_client:
        store_client.put("config/greeting", "stored")
        yield store_client


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
def start(client, address, tmp_path):
    """Yields a function that starts a server in the directory of APPLICATION."""
    (tmp_path / "app.py").write_text(APPLICATION)
    servers = []

    def start_server(*command, **variables):
        environment = clean_environment() | {"STORE": client.endpoints[0]} | variables
        options = {"cwd": tmp_path, "env": environment, "start_new_session": True}
        servers.append(Process("server", address, command, tmp_path / "server.log", options=options))
        servers[-1].start()
        return servers[-1]

    yield start_server
    for server in servers:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait_exit()
        print(server.log_tail())


@pytest.fixture(scope="module")
def uwsgi(tmp_path_factory):
    """The path of uWSGI. pyuwsgi is its build as an extension module, so it needs no libpython."""
    return Environment(tmp_path_factory.mktemp("uwsgi"), "pyuwsgi").programs / "uwsgi"


@pytest.fixture
def start_uwsgi(uwsgi, start, address, tmp_path):
    def start_server(flags, ini="", **variables):
        (tmp_path / "app.ini").write_text(f"[uwsgi]\nwsgi-file = app.py\nenable-threads = true\n{ini}\n")
        paths = [f"--pythonpath={path}" for path in (ROOT, *site.getsitepackages())]
        command = [str(uwsgi), "--ini=app.ini", f"--http-socket={address}", *paths]
        server = start(*command, *flags.split(), **variables)
        wait_for(
            lambda: is_rejected(server) or any("application loaded" in line for line in server.lines),
            "the application has loaded or failed",
        )
        return server

    return start_server


def is_rejected(server):
    return any(line.startswith("RuntimeError") and ADVICE in line for line in server.lines)


@pytest.mark.parametrize(
    ("flags", "ini", "variables", "is_unsafe"),
    [
        ("--master", "", {}, True),
        ("--processes=2", "", {}, True),
        ("--master", "lazy-apps = false", {}, True),
        ("--master", f"{HOOKS} = Off", {}, True),
        ("--master", "", {"UWSGI_LAZY_APPS": "0"}, True),
        ("", "", {}, False),
        ("--master --lazy", "", {}, False),
        ("--master", "lazy-apps = true", {}, False),
        ("--master", f"{HOOKS} = 1", {}, False),
        ("--master", "", {"UWSGI_PY_CALL_UWSGI_FORK_HOOKS": "true"}, False),
    ],
)
def test_the_client_does_not_start_if_uwsgi_will_fork_unsafely(flags, ini, variables, is_unsafe, start_uwsgi):
    assert is_rejected(start_uwsgi(flags, ini, **variables)) == is_unsafe


@pytest.mark.parametrize("option", ["--lazy-apps", f"--{HOOKS}"])
def test_all_uwsgi_workers_read_the_settings_with_an_option_from_the_manual(option, start_uwsgi, address):
    assert f"`{option}`" in (ROOT / "docs/tutorials/python.md").read_text()
    # Each worker exits after a few requests, so that one worker cannot answer for the others.
    server = start_uwsgi(f"--master --processes=4 --max-requests=3 --min-worker-lifetime=0 {option}")
    server.wait_output("spawned uWSGI worker 4")
    workers = set()

    def count_workers():
        pid, greeting = fetch(f"http://{address}/")[1].split()
        if greeting == "stored":
            workers.add(pid)
        return len(workers)

    first = {line.split("pid: ")[1].split(",")[0] for line in server.lines if "spawned uWSGI worker" in line}
    wait_for(lambda: count_workers() > len(first) and first <= workers, "all workers and a successor")
    assert not is_rejected(server)


def test_a_uwsgi_worker_can_be_the_first_to_use_the_client(start_uwsgi, address, tmp_path):
    (tmp_path / "late.py").write_text(APPLICATION)
    (tmp_path / "app.py").write_text(
        "print('application loaded', flush=True)\n"
        "def application(*arguments):\n    import late\n    return late.application(*arguments)\n"
    )
    server = start_uwsgi(f"--master --pythonpath={tmp_path}")
    wait_for(lambda: fetch(f"http://{address}/")[1].endswith("stored"), "the stored setting")
    assert not is_rejected(server)


def test_gunicorns_child_exit_hook_can_use_the_client(start, client, address, tmp_path):
    """gunicorn 23 calls the hook in its SIGCHLD handler, which often interrupts the fork of another worker."""
    (tmp_path / "gunicorn.conf.py").write_text(GUNICORN_CONFIG)
    options = [f"--bind={address}", "--workers=8", "--max-requests=1", "--preload"]
    server = start(sys.executable, "-m", "gunicorn", *options, "app:application")
    server.wait_output("Booting worker")
    for _ in range(100):
        assert fetch(f"http://{address}/")[0] == 200
    wait_for(lambda: client.get("exits/", prefix=True).count >= 100, "the hook to record each exit")
