"""A restarted member that cannot catch up fails no request of a client that also has the healthy members' endpoints."""

import asyncio
import contextlib
import select
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import Client
from tests.integration.cluster.short_log import put_until_trimmed, shorten_log
from tests.support.http import fetch
from tools.launcher.cluster import READY_MESSAGE, running_cluster
from tools.launcher.ports import free_ports, port_of
from tools.launcher.programs import program_path
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow
ETCDCTL, KVCTL = (program_path("etcdctl"),), (sys.executable, "-m", "kvstore.cli.main")
ENABLE_AUTH = ("user add root:secret", "role add root", "user grant-role root root", "auth enable")
WITH_AND_WITHOUT_LOGIN = pytest.mark.parametrize(
    "login", ["", "--user=root:secret"], ids=["open", "password"]
)


def error_of(program, endpoints, words):
    """Runs a command, and returns the last line of its errors, or "" if it succeeds."""
    command = [*program, f"--endpoints={','.join(endpoints)}", "--dial-timeout=30s", "--command-timeout=30s"]
    result = subprocess.run(
        [*command, *words.split()], capture_output=True, text=True, timeout=60, check=False
    )
    return result.stderr.splitlines()[-1] if result.returncode else ""


class PeerFirewall:
    """Forwards the members' peer ports. After close(), only the connections that are already established work."""

    def __init__(self):
        self._listeners = []

    def protect(self, member):
        self._listeners.append(listener := socket.create_server(("127.0.0.1", port_of(member.peer_url))))
        (port,) = free_ports(1)
        member.set_flag("listen-peer-urls", f"http://127.0.0.1:{port}")
        threading.Thread(target=self._accept, args=(listener, port), daemon=True).start()

    def close(self):
        while self._listeners:
            with self._listeners.pop() as listener:
                listener.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener, port):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=(listener.accept()[0], port), daemon=True).start()

    def _forward(self, peer, port):
        with contextlib.suppress(OSError), peer, socket.create_connection(("127.0.0.1", port)) as member:
            while True:
                for source in select.select([peer, member], [], [])[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    (member if source is peer else peer).sendall(data)


def follower_of(cluster):
    leader = cluster.leader()
    return next(member for member in cluster.members if member is not leader)


def enable_auth(member):
    assert [error_of(ETCDCTL, [member.endpoint], words) for words in ENABLE_AUTH] == [""] * 4


def has_rejoined(member):
    return sum(line["msg"] == READY_MESSAGE for line in member.log_lines()) > 1


def restart(member, *flags):
    member.start(*flags)
    wait_for(lambda: fetch(f"http://{member.endpoint}/livez")[0] == 200, "the liveness probe succeeds")


def assert_no_request_fails(cluster, restarted, login):
    endpoints = [
        restarted.endpoint,
        *(member.endpoint for member in cluster.members if member is not restarted),
    ]
    commands = [(ETCDCTL, words) for words in ["put k v", "get k", "lease grant 60", "lock l true"] * 4]
    commands.append((KVCTL, "put k v"))
    with ThreadPoolExecutor(4) as pool:
        errors = pool.map(lambda each: error_of(each[0], endpoints, f"{login} {each[1]}"), commands)
        assert [error for error in errors if error] == []

    async def put():
        credentials = {"user": "root", "password": "secret"} if login else {}
        async with Client(endpoints, shuffle=False, timeout_s=30, **credentials) as client:
            await client.put("k", "v")

    asyncio.run(put())


@WITH_AND_WITHOUT_LOGIN
def test_a_member_behind_a_closed_peer_port_fails_no_request(login):
    with (
        contextlib.closing(PeerFirewall()) as firewall,
        running_cluster(size=3, flags=["--bcrypt-cost=4"], prepare=firewall.protect) as cluster,
    ):
        follower = follower_of(cluster)
        if login:
            enable_auth(follower)
        assert error_of(ETCDCTL, [follower.endpoint], f"{login} put k v") == ""
        follower.stop()
        firewall.close()
        restart(follower)
        assert_no_request_fails(cluster, follower, login)
        for words in ("endpoint status", "get k --consistency=s"):
            assert error_of(ETCDCTL, [follower.endpoint], f"{login} {words}") == ""
        assert not has_rejoined(follower)


@pytest.mark.deep
@WITH_AND_WITHOUT_LOGIN
def test_a_member_that_receives_a_snapshot_fails_no_request(login):
    flags = ["--bcrypt-cost=4", "--snapshot-count=100", "--snapshot-send-bytes-per-s=10000"]
    with running_cluster(size=3, flags=flags, prepare=shorten_log) as cluster:
        leader, follower = cluster.leader(), follower_of(cluster)
        follower.stop()
        leader.calls.put_all((b"large%d" % number, bytes(1 << 20)) for number in range(4))
        put_until_trimmed(leader)
        if login:
            enable_auth(leader)
        restart(follower)
        assert_no_request_fails(cluster, follower, login)
        assert not has_rejoined(follower)
