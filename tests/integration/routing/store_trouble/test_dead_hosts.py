"""The built-in proxy stops waiting for a host that has lost power, but not for an instance that is only slow."""

import sys

import pytest

from kvstore.catalog.instance import Instance, encode
from kvstore.services.proxy.pool import LISTED_PROBES, PROBE_S
from tests.support.routing.machine import network, running_machine
from tools.launcher.programs import KVCTL, require_program

pytestmark = pytest.mark.slow
SERVER = """
import http.server, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print("received", self.path, flush=True)
        time.sleep(float(sys.argv[2]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"from {sys.argv[1]} ".encode())
    do_POST = do_GET
server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print("listening", flush=True)
server.serve_forever()
"""
SLOW, DEAD, HEALTHY = 8001, 8002, 8003


@pytest.fixture
async def machine(tmp_path):
    with network() as namespace:
        async with running_machine(["nsenter", f"--net={namespace}"], tmp_path) as host:
            yield host


@pytest.mark.parametrize("reaches_store", [True, pytest.param(False, marks=pytest.mark.deep)])
async def test_requests_leave_a_dead_host_and_stay_with_a_slow_one(machine, reaches_store):
    """If the proxy is cut off from the store, it never learns that the dead instance has left."""
    require_program("iptables")
    proxy = await machine.run("proxy", *KVCTL, "route", "builtin", "--service=web", "--listen=127.0.0.1:8000")

    async def serve(port, delay_s):
        server = await machine.run(f"server-{port}", sys.executable, "-c", SERVER, str(port), str(delay_s))
        await server.wait_line("listening")
        instance = Instance("web", str(port), f"127.0.0.1:{port}")
        await machine.run(f"put-{port}", *KVCTL, "put", instance.key.decode(), encode(instance).decode())
        await proxy.wait_line(rf"\+{port}")
        return server

    async def withdraw(port):
        await machine.run(f"del-{port}", *KVCTL, "del", f"/kvstore/services/web/{port}")
        await proxy.wait_line(f" -{port}")

    async def request(server, method, path):
        options = ["-s", "--noproxy", "*", "-X", method, "-w", "status %{http_code}\n"]
        visitor = await machine.run(path, require_program("curl"), *options, f"http://127.0.0.1:8000/{path}")
        await server.wait_line(f"received /{path}")
        return visitor

    patient = await request(await serve(SLOW, (LISTED_PROBES + 2) * PROBE_S), "POST", "slow")
    await withdraw(SLOW)
    dead = await serve(DEAD, 600)
    get, post = await request(dead, "GET", "get"), await request(dead, "POST", "post")
    healthy = await serve(HEALTHY, 0)
    machine.shell(f"iptables -A INPUT -p tcp --dport {DEAD} -j DROP")
    if reaches_store:
        await withdraw(DEAD)
    else:
        machine.shell("iptables -A INPUT -p tcp --dport 2379 -j DROP")
    await get.wait_line(f"from {HEALTHY} status 200")
    await post.wait_line("status 502")
    assert "received /post" not in healthy.lines, "the dead instance may have processed the request"
    await patient.wait_line(f"from {SLOW} status 200")
    for path in ("one", "two"):
        await (await request(healthy, "POST", path)).wait_line("status 200")
