"""Steps and page expressions that several tests of the console share."""

import asyncio
import contextlib
import queue
import socket
import threading
from urllib.parse import quote

from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.cli.commands.status.console_server import ConsoleServer
from kvstore.cli.commands.status.forwarding import Forwarder
from kvstore.cli.options import Settings
from kvstore.pb.etcdserverpb_pb2 import LeaseGrantRequest, PutRequest
from tests.support.programs import run_kvctl

TREE = "[...document.querySelectorAll('.tree-name')].map(each => each.textContent).sort().join()"
WIDTHS = (390, 600, 760, 761, 900, 1024, 1100, 1101, 1210, 1280, 1440)
CLIPPED = """[...document.querySelectorAll(arguments[0])].filter(each => {
  const box = each.getBoundingClientRect();
  const isOutside = !box.width || box.left < 0 || box.right > innerWidth || box.bottom > innerHeight;
  return isOutside || each.scrollWidth > each.clientWidth + 1 || each.scrollHeight > each.clientHeight + 1;
}).map(each => each.textContent)"""


def kvctl(member, *commands, stdin=b""):
    """Runs commands whose arguments contain no spaces, and returns the output of the last one."""
    for command in commands:
        code, output, errors = run_kvctl([f"--endpoints={member.endpoint}", *command.split()], stdin)
        assert code == 0, errors
    return output.decode()


def visit(browser, member, page, key=None):
    """Opens a page, or the page of a key."""
    fragment = page if key is None else f"{page}/key/{quote(key, safe='')}"
    browser.open(f"http://{member.endpoint}/console#/{fragment}")


def log_in(browser, name, password):
    browser.until("Boolean(document.querySelector('dialog[aria-label=\"Log in\"]'))")
    browser.fill("name", name)
    browser.fill("password", password)
    browser.click("Log in", "dialog")
    browser.until("!document.querySelector('dialog[aria-label=\"Log in\"]')")


def assert_fits(tab, selector, height=900):
    for width in WIDTHS:
        tab.size(width, height)
        tab.run("return new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")
        tab.until("Boolean(document.querySelector(arguments[0]))", selector)
        assert tab.run(f"return {CLIPPED}", selector) == [], width


def announce(member, service, address, **fields):
    instance = Instance(service, address, address, **fields)
    member.calls.put(instance.key, encode(instance))
    for route in instance.routes:
        put_with_lease(member, claim_key(service, parse_route(route)), CLAIM_VALUE)
    return instance


def put_with_lease(member, key, value):
    """Writes a key with a new lease of 600 s, and returns the lease's ID."""
    lease_id = member.calls("Lease/LeaseGrant", LeaseGrantRequest(TTL=600)).ID
    member.calls("KV/Put", PutRequest(key=key, value=value, lease=lease_id))
    return lease_id


def enable_auth(member, *permissions):
    """Enables authentication, with the users root:r and ann:a. `permissions` are ann's, such as "read --prefix /"."""
    grants = [f"role grant-permission ann {permission}" for permission in permissions]
    users = ("user add root:r", "user grant-role root root", "user add ann:a", "user grant-role ann ann")
    kvctl(member, "role add ann", *grants, *users, "auth enable")


@contextlib.contextmanager
def kvctl_console(member, report):
    """Runs the server of `kvctl console` with the dictionary `report` as the status, and yields the login link."""

    async def read_report():
        return report

    async def serve():
        async with Forwarder(Settings(endpoints=(member.endpoint,))) as forwarder:
            server = ConsoleServer(read_report, forwarder.forward)
            serving = asyncio.create_task(server.serve_until_idle(listener))
            links.put(f"http://127.0.0.1:{listener.getsockname()[1]}{server.login_path}")
            await asyncio.to_thread(done.wait)
            serving.cancel()
            await asyncio.wait([serving])

    links, done = queue.Queue(), threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=lambda: asyncio.run(serve()))
        thread.start()
        try:
            yield links.get(timeout=20)
        finally:
            done.set()
            thread.join()
