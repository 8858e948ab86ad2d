"""Tests service announcement and discovery from Python, and the embedded member of kvstore.testing."""

import signal
import socket
import subprocess
import sys

import pytest

from kvstore.client import Client, sync
from kvstore.discovery import Instances, NobodyReady, announce
from kvstore.testing import running_member
from tests.support.http import fetch
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for


@pytest.fixture(scope="module")
def member():
    with running_member() as running:
        yield running


@pytest.mark.slow
def test_synchronous_discovery_leaves_the_given_client_open(member):
    with member.client() as client:
        with Instances("web", endpoints=client) as web:
            assert list(web) == []
            with pytest.raises(NobodyReady):
                web.pick()
            with announce("web", port=9000, endpoints=client) as announcement:
                wait_for(lambda: len(web) == 1)
                assert web.pick().address == "127.0.0.1:9000"
                announcement.drain()
                wait_for(lambda: not web)
        assert client.value("missing") is None


async def test_asyncio_discovery_leaves_the_given_client_open(member):
    async with Client(member.endpoint) as client, announce("api", port=9000, endpoints=member.endpoint):
        async with Instances("api", endpoints=client) as api:
            assert [instance.address for instance in api] == ["127.0.0.1:9000"]
        assert await client.value("missing") is None


@pytest.mark.slow
def test_embedded_member_keeps_its_data_in_the_given_directory(tmp_path):
    for expected in (None, b"1"):
        with running_member(folder=tmp_path / "state") as member, member.client() as client:
            assert client.swap("runs", "1") == expected


def test_announcement_follows_the_listening_socket(endpoint):
    (port,) = free_ports(1)
    with (
        Instances("web", endpoints=endpoint) as web,
        announce("web", port=port, endpoints=endpoint, when_listening=True),
    ):
        assert not web
        for _ in range(2):
            with socket.create_server(("127.0.0.1", port)):
                wait_for(lambda: len(web) == 1, "the instance is announced")
            wait_for(lambda: not web, "the instance is withdrawn")


SERVER = """
import select, signal, sys
from kvstore.client.sync import Client
from kvstore.discovery import announce

def stop(*_):
    print(len(Client(sys.argv[1]).values(announced.instance.key)))
    sys.exit()

signal.signal(signal.SIGTERM, stop)
with announce("web", port=9, endpoints=sys.argv[1], ttl_s=600) as announced:
    print(announced.instance.key.decode(), flush=True)
    # If a signal arrives just before a blocking call, Python runs the handler only when that call returns.
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        pass
"""


@pytest.fixture
def start_worker(endpoint):
    """Yields a function that starts a worker process, and returns the process and its instance's key. All workers
    announce the same instance.
    """
    workers = []

    def start():
        command = [sys.executable, "-c", SERVER, endpoint]
        workers.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        return workers[-1], workers[-1].stdout.readline().strip()

    yield start
    for worker in workers:
        with worker:
            worker.kill()


def test_instance_is_withdrawn_before_the_sigterm_handler_runs(start_worker):
    worker, _ = start_worker()
    worker.terminate()
    assert (worker.stdout.read(), worker.wait(20)) == ("0\n", 0)


@pytest.mark.slow
def test_instance_stays_until_its_last_worker_exits(endpoint, start_worker):
    old, key = start_worker()
    with sync.Client(endpoint) as client, client.watch(key, no_put=True) as deletions:
        deletions.created()
        for _ in range(2):
            new, _ = start_worker()
            old.stdin.close()
            assert old.wait(20) == 0
            old = new
        last_workers = [old, start_worker()[0]]
        revision_before_exit = client.get(key).revision
        for worker in last_workers:
            worker.stdin.close()
        assert deletions.next(20).revision > revision_before_exit
        assert [worker.wait(20) for worker in last_workers] == [0, 0]
        assert client.value(key) is None


EMBEDDING = """
import os, sys
from kvstore.testing import running_member

with running_member(folder="state") as member:
    if not os.fork():
        sys.exit()
    os.wait()
    print(member.endpoint, flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
def test_embedded_member_lives_exactly_as_long_as_its_application(tmp_path):
    (tmp_path / "raft.py").write_text("raise SystemExit('a module of the application')")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", EMBEDDING], cwd=tmp_path, text=True, **pipes) as application:
        url = f"http://{application.stdout.readline().strip()}/health"
        assert fetch(url)[0] == 200
        application.send_signal(signal.SIGKILL)
    wait_for(lambda: fetch(url)[0] == 0, "the member stops")


@pytest.mark.slow
def test_reset_removes_authentication(member):
    with member.client() as client:
        client.user_add("root", "secret")
        client.user_grant_role("root", "root")
        client.auth_enable()
    member.reset()
    with member.client() as client:
        assert (client.users(), client.values("")) == ([], {})
