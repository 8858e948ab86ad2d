"""The synchronous client in unusual programs: after a fork, with greenlets, and on systems other than Linux."""

import sys
from types import SimpleNamespace

import pytest

from kvstore.client import sync
from tests.unit.client.server import answers, run_program, serving
from tools.launcher.programs import require_module

FORKED = """
import asyncio, ctypes, os, sys, threading
from kvstore.client import Client as AsyncClient
from kvstore.client.sync import Client

client, shared = Client(sys.argv[1]), AsyncClient(sys.argv[1])
assert client.value("key") is None
asyncio.run(shared.get("key"))
if ctypes.PyDLL(None).fork() == 0:
    barrier, revisions = threading.Barrier(8), []

    def call():
        barrier.wait()
        revisions.append(client.put("key", "value").revision)

    threads = [threading.Thread(target=call) for _ in range(8)]
    [each.start() for each in threads]
    [each.join() for each in threads]
    asyncio.run(shared.get("key"))
    print(revisions, flush=True)
    os._exit(0)
status = os.wait()[1]
print(status, client.put("key", "value").revision, flush=True)
os._exit(0)
"""
"""A program that forks in C, as uWSGI does, so that Python's fork handlers do not run."""


async def test_client_works_after_a_fork_in_c():
    async with serving(answers) as server:
        output, errors = await run_program(FORKED, server.endpoint)
    assert output.splitlines() == ["[5, 5, 5, 5, 5, 5, 5, 5]", "0 5"] and not errors


WITH_GREENLETS = """
from gevent import monkey

monkey.patch_all()
import sys

import gevent

from kvstore.client.sync import Client

with Client(sys.argv[1]) as client:
    calls = [gevent.spawn(client.put, "key", "value") for _ in range(20)]
    watch = client.watch("key")
    assert watch.created() == 5
    waiting = gevent.spawn(next, watch, None)
    assert {each.get().revision for each in calls} == {5}
    with gevent.Timeout(0.01, False):
        waiting.get()
    waiting.kill()
    print(client.put("key", "value").revision)
"""


@pytest.mark.slow
async def test_client_works_with_gevent():
    require_module("gevent")
    async with serving(answers) as server:
        output, errors = await run_program(WITH_GREENLETS, server.endpoint.replace("127.0.0.1", "localhost"))
    assert (output, errors) == ("5\n", "")


def test_eventlet_is_rejected_with_advice(monkeypatch):
    patcher = SimpleNamespace(is_monkey_patched=lambda module: module == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(RuntimeError, match=r"eventlet.*use gevent, or monkey_patch\(thread=False\)"):
        sync.Client("127.0.0.1:1")


WITHOUT_LINUX = """
import asyncio, functools, logging.handlers, os, socket, subprocess, sys

# On Linux, socketpair() defaults to AF_UNIX, which is deleted below.
socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)
for name in ("fcntl", "grp", "pwd", "resource", "termios", "uvloop", "lmdb", "grpc"):
    sys.modules[name] = None  # importing it fails
del os.fork, os.register_at_fork, os.O_DIRECTORY, socket.AF_UNIX

import kvstore.discovery
from kvstore.client import Unreachable
from kvstore.client.sync import Client

with Client(sys.argv[1]) as client:
    client.put("key", "value")
try:
    Client("unix:///run/store.sock", wait_for_endpoints=False).get("key")
except Unreachable as error:
    print(error)
servers = [name for name in sys.modules if name.startswith(("raft", "kvstore.member.server", "kvstore.member.state"))]
assert not servers, servers
"""
"""A program that removes the modules and attributes that Python lacks on Windows, and then uses the client."""


async def test_client_imports_no_linux_only_module():
    async with serving(answers) as server:
        output, errors = await run_program(WITHOUT_LINUX, server.endpoint)
    assert "Python has no Unix sockets on this system" in output and not errors


AFTER_THE_MAIN_THREAD = """
import asyncio, atexit, sys, threading
from kvstore.client import Client as AsyncClient
from kvstore.client.sync import Client
from kvstore.services.readiness.own_address import own_host, store_addresses

async def put():
    async with AsyncClient(sys.argv[1]) as client:
        assert await store_addresses([sys.argv[1]]) and await own_host(sys.argv[1], lambda: asyncio.sleep(0, []))
        return await client.put("key", "value")

def connect():
    with Client(sys.argv[1]) as client:
        print(client.put("key", "value").revision, asyncio.run(put()).revision)

def reject(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")

Client(sys.argv[1]).close()  # starts the client's thread while that is possible
atexit.register(connect)
atexit.register(setattr, threading.Thread, "start", reject)
threading.Thread(target=lambda: (threading.main_thread().join(), connect())).start()
"""


async def test_host_names_resolve_after_the_main_thread_returns_and_in_exit_handlers():
    async with serving(answers) as server:
        endpoint = server.endpoint.replace("127.0.0.1", "localhost")
        assert await run_program(AFTER_THE_MAIN_THREAD, endpoint) == ("5 5\n5 5\n", "")
