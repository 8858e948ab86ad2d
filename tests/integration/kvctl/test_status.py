"""kvctl status and kvctl console, with a real `kvctl up`."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
from dataclasses import replace

import aiohttp
import pytest

from kvstore.catalog.address_guard import own_guard
from kvstore.catalog.instance import Guard, Instance, State, encode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.cli.commands.status.console_server import COOKIE, ConsoleServer
from kvstore.up.directory import HostDirectory
from kvstore.up.unmanaged.certificates import Certificates
from tests.integration.console.browser import chromium
from tests.integration.kvctl.up_host import READY, Host, pids
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]
BLOG = Instance(
    "blog", "blog-1", "127.0.0.1:9", state=State.FAILED, answer="HTTP status 500", routes=("blog.example",)
)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        started = Host(stack, tmp_path_factory.mktemp("status"))
        started.supervisor = started.up()
        started.supervisor.wait_output(READY, 60)
        started.announce()
        yield started


@pytest.fixture(autouse=True)
def healthy(host):
    wait_for(lambda: host.kvctl("status")[0] == 0, lambda: str(host.kvctl("status")))


@pytest.fixture
def link(host):
    console = host.start("console", "--port=0", **host.variables)
    console.wait_output("/login/", 30)
    yield console.lines[-1].strip()
    assert console.stop() == 0 and len(console.lines) == 2, console.lines


@contextlib.contextmanager
def stalled(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def status(*flags, **variables):
    """Returns the states of the parts and sites by name, the general problems, and the general warnings."""
    code, out, _ = run_kvctl(["status", "-w", "json", *flags], variables=variables)
    report = json.loads(out)
    assert code == (0 if report["ok"] else 1)
    states = {entry["name"]: entry["state"] for entry in report["parts"] + report["sites"]}
    return states, " ".join(report["problems"]), " ".join(report["warnings"])


@pytest.mark.deep
def test_the_directory_is_found_only_for_its_own_cluster(host):
    expected = {"member": "ready", "agent": "ready", "proxy": "ready", "shop.example": "served"}, ""
    assert status(**host.variables)[:2] == status(f"--dir={host.directory}")[:2] == expected
    assert b"has never run in" in host.kvctl("status", f"--dir={host.folder}")[2]
    with running_cluster() as cluster:
        assert status(f"--endpoints={cluster.endpoints[0]}", **host.variables) == ({}, "", "")
    assert "cannot reach" in status(f"--endpoints={cluster.endpoints[0]}")[1]


def test_a_hung_source_does_not_hide_the_other(host):
    with stalled(pids(host.supervisor)["member"]):
        states, problems, _ = status("--command-timeout=300ms", **host.variables)
    assert "proxy" in states and "cannot read the sites" in problems
    with stalled(host.supervisor.pid):
        states, problems, _ = status(**host.variables)
    assert states == {"shop.example": "served"} and "`kvctl up` does not respond" in problems


@pytest.mark.parametrize(
    ("guard", "text"),
    [
        (Guard("another-host", host_only=True), "a loopback address of another host"),
        (replace(own_guard(), interface="absent"), "does not lead to the instance"),
    ],
)
def test_a_site_whose_only_instance_the_proxy_cannot_use_is_not_served(host, guard, text):
    instance = replace(BLOG, state=State.READY, answer="", guard=guard)
    keys = {instance.key: encode(instance), claim_key("blog", parse_route("blog.example")): CLAIM_VALUE}
    try:
        for key, value in keys.items():
            assert host.kvctl("put", key.decode(), value.decode())[0] == 0
        code, out, _ = host.kvctl("status", "-w", "json")
    finally:
        for key in keys:
            host.kvctl("del", key.decode())
    blog, shop = json.loads(out)["sites"]
    assert (code, blog["state"], shop["state"]) == (1, "not served", "served") and text in blog["problems"][0]


def test_a_stopped_host_without_the_identity_of_root(host, tmp_path):
    for user in ("announcer", "proxy"):
        shutil.copytree(host.directory / "certs/clients" / user, tmp_path / "certs/clients" / user)
    directory = HostDirectory(tmp_path)
    directory.lock_file.touch()
    directory.files.write_context(Certificates(directory).endpoints()[0])
    states, problems, warnings = status(KVCTL_CONFIG=str(directory.context_file))
    assert (states, warnings) == ({"shop.example": "not served"}, "") and "is not running" in problems
    with open(directory.lock()):
        assert "`kvctl up` is starting" in status(KVCTL_CONFIG=str(directory.context_file))[1]


@pytest.mark.parametrize(
    ("user", "preset", "state"),
    [("a", "announcer=shop", "served"), ("b", "announcer=blog", "unknown"), ("c", "application=c/", None)],
)
def test_a_restricted_user_is_told_what_is_missing(host, user, preset, state):
    assert host.kvctl("certs", "create-client", user, f"--dir={host.directory}/certs")[0] == 0
    assert host.kvctl("user", "add", user, "--no-password", f"--preset={preset}")[0] == 0
    states, problems, warnings = status(
        f"--certs-dir={host.directory}/certs/clients/{user}", **host.variables
    )
    assert states.get("shop.example") == state and bool(problems) == (state is None)
    assert "without read permission" in warnings


async def test_only_the_browser_that_has_logged_in_is_served(host, link):
    origin = link.partition("/login/")[0]
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:

        async def send(url, method="GET", **headers):
            async with session.request(method, url, headers=headers, allow_redirects=False) as response:
                await response.read()
                return response

        assert (await send(link[:-1] + "é")).status == 403
        login = await send(link)
        assert (login.status, (await send(link)).status) == (303, 403)
        cookie = login.cookies[COOKIE]
        assert cookie["httponly"] and len(cookie["path"]) > 32
        home, own = origin + cookie["path"], {"Cookie": f"{COOKIE}={cookie.value}"}
        for base, headers in (
            (home, {}),
            (f"{origin}/other/", own),
            (home, own | {"Origin": "http://127.0.0.1:1"}),
            (home, own | {"Host": "localhost.example", "Origin": "http://localhost.example"}),
        ):
            assert (await send(f"{base}status", **headers)).status == 403
            assert (await send(f"{base}v3/auth/user/list", "POST", **headers)).status == 403
            with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
                await session.ws_connect(f"{base}v3/watch", headers=headers)

        assert "root" in (await (await send(f"{home}v3/auth/user/list", "POST", **own)).json())["users"]
        async with session.ws_connect(f"{home}v3/watch", headers=own, origin=origin) as watch:
            await watch.send_json({"create_request": {"key": "YQ=="}})
            assert "canceled" not in (await watch.receive_json())["result"]
        printed = await asyncio.to_thread(host.kvctl, "status", "-w", "json")
        assert await (await send(f"{home}status", **own)).json() == json.loads(printed[1])


async def test_an_unused_console_closes_its_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        await ConsoleServer(None, None).serve_until_idle(listener, idle_s=0.05)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*address)


@pytest.mark.deep
def test_the_console_in_a_browser(host, link, tmp_path):
    with chromium() as browser:
        browser.size(1280, 720)
        browser.open(link)
        browser.see("No problems")
        host.kvctl("put", BLOG.key.decode(), encode(BLOG).decode())
        browser.see("HTTP status 500")
        browser.screenshot(tmp_path / "status.png")
        browser.click("Services")
        browser.see("blog-1")
        host.kvctl("del", BLOG.key.decode())
        browser.see("gone")
        assert browser.complaints() == []
        browser.click("Status")
        with stalled(pids(host.supervisor)["member"]):
            browser.run("location.reload()")
            browser.see("stalled")
