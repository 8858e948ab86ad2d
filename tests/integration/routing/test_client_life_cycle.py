"""Started views, instance lists and announcements outlast every error, and report their present state."""

import asyncio
import contextlib
import shutil
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass
from types import NoneType

import pytest

from kvstore import client as aio
from kvstore.client.sync import Client
from kvstore.discovery import Instances, announce
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

FORK = """
import os, sys, time
from kvstore.client.sync import Client
from kvstore.discovery import Instances, announce
client = Client(sys.argv[1])
view, web = client.view("c/").start(), Instances("web", endpoints=client).start()
own = announce("web", port=9, endpoints=client).start()
if os.fork():
    sys.exit(os.wait()[1] != 0)
import signal; signal.alarm(30)
assert own.status.state == "stopped"
own.stop()
client.put("c/size", "7")
while not (view.get("c/size") == b"7" and web and view.status.state == web.status.state == "running"):
    time.sleep(0.01)
view.stop(), web.stop()
assert view.status.state == web.status.state == "stopped"
"""


@dataclass
class Settings:
    size: int = 1


@pytest.fixture
def member():
    with running_cluster(size=1) as cluster:
        with Client(cluster.endpoints) as client:
            client.put("c/size", "5")
        yield cluster.running[0]


@contextlib.contextmanager
def started(client):
    """Yields a view, an instance list, and the announcements of two workers of one server."""
    objects = [client.view("c/"), Instances("web", endpoints=client)]
    objects += [announce("web", port=9, endpoints=client) for _ in range(2)]
    with contextlib.ExitStack() as stack:
        for each in objects:
            stack.callback(each.start().stop)
        yield objects
    assert {each.status for each in objects} == {("stopped", None)}


def wait_for_state(objects, state, error=NoneType):
    wait_for(
        lambda: all(each.status.state == state and isinstance(each.status.error, error) for each in objects),
        lambda: f"{state}, not {[each.status for each in objects]}",
    )


@pytest.mark.slow
def test_objects_start_without_the_store_and_follow_its_replacement(member):
    member.kill()
    with Client(member.endpoint) as client, started(client) as objects:
        view, web, *_ = objects
        settings = view.decoded(Settings)
        assert (settings.get(), list(web)) == (Settings(), [])
        assert settings.error is not None
        for expected in (Settings(5), Settings()):
            wait_for_state(objects, "retrying", aio.Unreachable)
            member.start()
            wait_for_state(objects, "running")
            wait_for(lambda expected=expected: settings.get() == expected and web, "the store's content")
            assert settings.error is None
            member.kill()
            shutil.rmtree(member.data_dir)


@pytest.mark.slow
def test_password_and_permission_may_arrive_late(member, tmp_path):
    password = tmp_path / "password"
    with (
        Client(member.endpoint, user="root", password="secret") as root,
        Client(member.endpoint, user="app", password=password.read_text) as client,
    ):
        for user in ("root", "app"):
            root.user_add(user, "secret")
        root.user_grant_role("root", "root")
        root.auth_enable()
        with started(client) as objects:
            wait_for_state(objects, "retrying", FileNotFoundError)
            password.write_text("wrong")
            wait_for_state(objects, "retrying", aio.AuthenticationFailed)
            password.write_text("secret")
            wait_for_state(objects, "retrying", aio.PermissionDenied)
            root.user_grant_role("app", "root")
            wait_for_state(objects, "running")
            assert objects[0]["c/size"] == b"5"


@pytest.mark.slow
def test_new_worker_waits_for_a_silent_store_only_without_a_file(member, tmp_path):
    def first_settings():
        with Client(member.endpoint, timeout_s=600, dial_timeout_s=600) as client:
            return client.view("c/").start().decoded(Settings, fallback_file=tmp_path / "file").get()

    member.signal(signal.SIGSTOP)
    threading.Timer(0.8, member.signal, [signal.SIGCONT]).start()
    assert first_settings() == Settings(5)
    member.signal(signal.SIGSTOP)
    try:
        assert first_settings() == Settings(5)
    finally:
        member.kill()


@pytest.mark.slow
def test_forked_process_follows_the_store_and_leaves_the_announcement_alone(member):
    subprocess.run([sys.executable, "-c", FORK, member.endpoint], check=True, timeout=60)


def test_closed_client_and_its_view_start_again_on_another_loop(member):
    client = aio.Client(member.endpoint)
    view = client.view("c/")

    async def lifespan(value):
        async with client:
            await client.put("c/size", value)
            view.start()
            await asyncio.to_thread(wait_for_state, [view], "running")
            assert view["c/size"] == value
            await view.stop()
        with pytest.raises(aio.ClientClosed):
            await client.get("c/size")

    asyncio.run(lifespan(b"6"))
    asyncio.run(lifespan(b"7"))
