"""An application may fork after any call, so the background threads must then hold no import or lock."""

import contextlib
import subprocess
import sys

import pytest

from kvstore.client.sync import Client
from tools.launcher.certificates import Authority
from tools.launcher.cluster import new_member

PROGRAM = """
import dataclasses, os, sys, threading, time
from kvstore.client import Tls
from kvstore.client.sync import Client
from kvstore.client.threads.background_loop import call
from kvstore.discovery import Instances, announce

def audit(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        print(arguments[0])

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

def disconnect():
    for channel in client.caller._channels.values():
        if channel.is_connected:
            channel._connection.abort("the test closed the connection")

@dataclasses.dataclass
class Settings:
    size: int = 0

how, endpoint, folder = sys.argv[1:]
if how == "arguments":
    tls = Tls(*(f"{folder}/{name}" for name in ("ca.pem", "app.pem", "app.key")))
    client = Client(endpoint, tls=tls, user="root", password="secret", timeout_s=30)
else:  # The context gets its https endpoint later, in a form that needs the full YAML parser.
    os.environ["KVCTL_CONFIG"], os.environ["SSL_CERT_FILE"] = f"{folder}/kvctl.yaml", f"{folder}/ca.pem"
    with open(f"{folder}/kvctl.yaml", "w") as file:
        file.write("contexts:\\n  app:\\n    endpoints: 127.0.0.1:1\\n    user: root\\n    password: secret\\n")
    client = Client(context="app", timeout_s=30)
sys.addaudithook(audit)
settings = client.view(f"{how}/").start().decoded(Settings, fallback_file=f"{folder}/{how}.json")
instances = Instances("web", endpoints=client).start()
if how == "context":
    with open(f"{folder}/kvctl.yaml", "w") as file:
        file.write("contexts: {app: {endpoints: '%s', user: root, password: secret}}" % endpoint)

for size in (1, 2):
    with client.lock("lock"), client.lease(10) as lease, client.watch("key") as watch:
        client.put("key", "value", lease=lease)
        watch.next(30)
    client.put(f"{how}/size", str(size))
    wait_for(lambda: settings.get().size == size)
    call(disconnect)
    client.get("key")
with announce("web", port=9, endpoints=client):
    wait_for(lambda: list(instances))
"""


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Yields the TLS endpoint of a member with authentication, and the directory of the certificates."""
    folder = tmp_path_factory.mktemp("imports")
    authority = Authority(folder)
    authority.issue("app", cn="app")
    with contextlib.closing(new_member("member", folder, authority.issue("server").flags())) as member:
        member.add_tls_port()
        member.serve()
        with Client(member.endpoint, timeout_s=30) as client:
            client.user_add("root", "secret")
            client.user_grant_role("root", "root")
            client.auth_enable()
        yield f"https://localhost:{member.tls_port}", str(folder)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["arguments", pytest.param("context", marks=pytest.mark.slow)])
def test_background_threads_import_nothing(store, how):
    command = [sys.executable, "-c", PROGRAM, how, *store]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr


def test_a_fork_waits_until_the_background_loop_is_between_callbacks():
    """A callback may hold a lock of OpenSSL, which the child could never acquire."""
    script = """
import os, threading, time
from kvstore.client.threads import background_loop
background_loop.FORK_PAUSE_MAX_S = 600
lock, has_begun = threading.Lock(), threading.Event()
def handshake():
    with lock:
        has_begun.set()
        time.sleep(0.2)
background_loop.loop().call_soon_threadsafe(handshake)
has_begun.wait()
if not (pid := os.fork()):
    os._exit(lock.locked() or background_loop.call(int))
print(os.waitpid(pid, 0)[1], background_loop.call(str, "resumed"))
"""
    output = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True
    )
    assert output.stdout == "0 resumed\n"
