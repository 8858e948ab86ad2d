"""Real gRPC clients (xds:///SERVICE, without a proxy) and real Envoy, configured only by a bootstrap file.

They must send requests only to ready instances, and keep working when the store or the control plane fails."""

import asyncio
import json
import re
import socket
import sys
from collections import Counter

import pytest

from tests.support.routing.clients import count_responses, sending_requests
from tools.launcher.certificates import Authority
from tools.launcher.ports import free_ports
from tools.launcher.proxies import ControlPlane, Envoy
from tools.launcher.waiting import until

STORES = ("kvstore",)


class GrpcClient:
    """A process that makes one gRPC call after another, and prints the name of the instance that answered."""

    def __init__(self, program):
        self.program = program

    @classmethod
    async def start(cls, env, target, bootstrap=None):
        """`target` is any gRPC target. An xds:/// target also needs a bootstrap file."""
        command = [sys.executable, "-m", "tests.support.routing.grpc_calls", target]
        environment = {"PYTHONUNBUFFERED": "1", "GRPC_XDS_BOOTSTRAP": str(bootstrap or "")}
        return cls(await env.programs.start("calls", command, environment))

    @property
    def failures(self):
        return [line for line in self.program.lines if line.startswith("! ")]

    async def until_served_by(self, *names, count=12):
        """Waits until the last `count` responses came from exactly these instances."""
        start = len(self.program.lines)

        def is_served():
            last = self.program.lines[start:][-count:]
            return len(last) == count and set(last) == set(names)

        await until(is_served, lambda: f"answers from {names}, last: {self.program.lines[-count:]}")


@pytest.fixture
def plane(env, tmp_path):
    return ControlPlane(env, tmp_path)


@pytest.mark.slow
async def test_grpc_clients_call_announced_instances_only(env, plane, backends):
    await plane.route("--service=web", "--service=api")
    bootstrap = await plane.bootstrap("grpc")
    web = await GrpcClient.start(env, "xds:///web", bootstrap)
    api = await GrpcClient.start(env, "xds:///api", bootstrap)
    await web.program.wait_line("! UNAVAILABLE .*")
    await backends.announce("w1", service="web", protocol="grpc")
    await backends.announce("a1", service="api", protocol="grpc")
    await web.until_served_by("w1")
    await api.until_served_by("a1")
    await backends.announce("w2", service="web", protocol="grpc", zone="z")
    await web.until_served_by("w1", "w2")
    before = len(web.failures)
    await backends.withdraw("w1")
    await web.until_served_by("w2")
    await api.until_served_by("a1")
    assert len(web.failures) == before
    await backends.withdraw("w2")
    await web.program.wait_line("! UNAVAILABLE .*", start=len(web.program.lines))


@pytest.mark.deep
async def test_weights_and_in_flight_calls_of_a_draining_instance(env, plane, backends):
    await plane.route()
    a = await backends.announce("a", protocol="grpc", weight=30)
    await backends.announce("b", protocol="grpc", weight=10)
    c = await backends.announce("c", protocol="grpc", weight=0)
    bootstrap = await plane.bootstrap("grpc")
    client = await GrpcClient.start(env, f"xds:///{env.service}", bootstrap)
    await client.until_served_by("a", "b", count=24)
    start = len(client.program.lines)
    await until(lambda: len(client.program.lines) >= start + 400, "400 calls", 30.0)
    shares = Counter(client.program.lines[start : start + 400])
    assert set(shares) == {"a", "b"}
    assert 240 <= shares["a"] <= 350, shares  # localities are drawn at random
    assert c.answered == 0

    a.is_holding = True
    await until(lambda: a.held > 0, "a call in flight on a")  # the first client blocks on that call
    other = await GrpcClient.start(env, f"xds:///{env.service}", bootstrap)
    await backends.drain("a")
    await other.program.wait_line("^b$")
    held_count = a.held
    await other.until_served_by("b")
    a.released.set()
    await client.until_served_by("b")
    assert a.answered >= held_count
    assert client.failures == []


@pytest.mark.slow
async def test_clients_prefer_their_zone_over_mutual_tls(env, plane, backends):
    """Clients use the instances of other zones only while their own zone has none."""
    authority = Authority(plane.folder / "ca")
    server_pair, client_pair = authority.issue("server"), authority.issue("client")
    await plane.route("--prefer-zone", *server_pair.flags(), f"--client-ca-file={authority.cert}")
    await backends.announce("a", protocol="grpc", zone="za")
    await backends.announce("b", protocol="grpc", zone="zb")
    dead_server_flag = f"--server=127.0.0.1:{free_ports(1)[0]}"
    flags = [
        dead_server_flag,
        f"--server={plane.server}",
        "--zone=zb",
        f"--ca-file={authority.cert}",
        *client_pair.flags(),
    ]
    client = await GrpcClient.start(env, f"xds:///{env.service}", await plane.bootstrap("grpc", *flags))
    await client.until_served_by("b")
    withdrawn_backend = await backends.withdraw("b")
    await client.until_served_by("a")
    await backends.put(withdrawn_backend.instance)
    await client.until_served_by("b")
    assert client.failures == []


@pytest.mark.deep
async def test_calls_continue_without_the_store_and_the_control_plane(store, env, plane, backends):
    for name in "ab":
        await backends.announce(name, protocol="grpc")
    route = await plane.route()
    client = await GrpcClient.start(env, f"xds:///{env.service}", await plane.bootstrap("grpc"))
    await client.until_served_by("a", "b")
    before = len(client.failures)
    await asyncio.to_thread(store.kill)
    late_announcer = await env.kvctl("late", "announce", "late", "--address=127.0.0.1:1", "--check=none")
    await client.until_served_by("a", "b")
    await route.kill()
    await client.until_served_by("a", "b")
    restarted_router = await plane.route()
    await restarted_router.wait_line(f"the instances of {env.service} are not known yet")
    await restarted_router.wait_line("is connected, state of the world")
    await client.until_served_by("a", "b")
    await asyncio.to_thread(store.serve)
    await late_announcer.wait_line("announced ")
    await backends.withdraw("a")
    await backends.announce("c", protocol="grpc")
    await client.until_served_by("b", "c")
    assert client.failures[before:] == []


@pytest.mark.deep
async def test_used_address_is_reported(env):
    words = ["route", "xds", "--service=web"]
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        used_address = f"127.0.0.1:{other.getsockname()[1]}"
        first = await env.kvctl("xds", *words, f"--listen={used_address}")
        await first.wait_line(f"^Error: cannot listen on {used_address}: Address already in use$")


@pytest.fixture
def envoy(env, tmp_path):
    return Envoy(env, tmp_path)


@pytest.mark.deep
async def test_envoy_weights_and_in_flight_requests_of_a_draining_instance(envoy, backends):
    await envoy.route()
    a = await backends.announce("a", weight=30)
    b = await backends.announce("b", weight=10)
    c = await backends.announce("c", weight=0)
    await envoy.start()
    async with sending_requests(envoy.url) as traffic:
        await traffic.until_served_by("a", "b", count=24)
    shares = await count_responses(envoy.url, 400)
    assert set(shares) == {"a", "b"}
    assert 290 <= shares["a"] <= 310, shares
    assert c.answered == 0

    a.is_holding = True
    pending_requests = [asyncio.ensure_future(count_responses(envoy.url, 1)) for _ in range(8)]
    await until(lambda: a.held > 0, "a request in flight on a")
    await backends.drain("a")

    async def is_draining():
        rows = re.findall(r"127\.0\.0\.1:(\d+)::health_flags::(.*)", await envoy.admin_page("/clusters"))
        flags = {int(port): flags for port, flags in rows}
        return "eds" in flags.get(a.port, "") and flags.get(b.port) == "healthy"

    await until(is_draining, "Envoy knows that a drains")
    assert set(await count_responses(envoy.url, 20)) == {"b"}
    a.released.set()
    assert Counter(a=1) in await asyncio.gather(*pending_requests)


def static_listener(address, service):
    """A listener in Envoy's own configuration, which gets its routes from the control plane."""
    host, _, port = address.partition(":")
    extensions = "type.googleapis.com/envoy.extensions.filters"
    router = {"@type": f"{extensions}.http.router.v3.Router"}
    manager = {
        "@type": f"{extensions}.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "own",
        "rds": {"route_config_name": service, "config_source": {"ads": {}, "resource_api_version": "V3"}},
        "http_filters": [{"name": "router", "typed_config": router}],
    }
    return {
        "name": "own",
        "address": {"socket_address": {"address": host, "port_value": int(port)}},
        "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}],
    }


@pytest.mark.deep
async def test_several_services_host_names_tcp_and_a_static_listener(envoy, backends):
    web, api, raw, static = (f"127.0.0.1:{port}" for port in free_ports(4))
    listeners = [f"web={web}", f"api={api}", f"raw=tcp://{raw}"]
    services = ["--service=web", "--service=api", "--service=raw"]
    await envoy.route(*services, *(f"--envoy-listener={listener}" for listener in listeners))
    await backends.announce("w", service="web", host="localhost")
    await backends.announce("i", service="api")
    await backends.announce("r", service="raw")
    await envoy.start(listener=static_listener(static, "api"))
    for address, name in ((web, "w"), (api, "i"), (raw, "r"), (static, "i")):
        async with sending_requests(f"http://{address}/") as traffic:
            await traffic.until_served_by(name)


@pytest.mark.deep
async def test_envoy_uses_http2_for_grpc_instances(env, envoy, backends):
    await envoy.route()
    await backends.announce("a", protocol="grpc")
    await envoy.start()
    calls = await GrpcClient.start(env, f"ipv4:{envoy.address}")
    await calls.until_served_by("a")


@pytest.mark.deep
async def test_rejected_resource_is_logged_and_affects_no_other(env, envoy, backends):
    bad_address = "192.0.2.1:10000"  # an address reserved for documentation, which Envoy cannot bind
    listeners = [f"--envoy-listener={env.service}={address}" for address in (envoy.address, bad_address)]
    route = await envoy.route(*listeners)
    await backends.announce("a")
    await envoy.start("--node-id=e1")
    await route.wait_line(
        rf"warning: e1 rejected listener .*{env.service}@{bad_address}.*: .*cannot bind '{bad_address}'.*; it keeps"
    )
    async with sending_requests(envoy.url) as traffic:
        await traffic.until_served_by("a")
        traffic.failures.clear()
        await backends.replace("a", "b")
        await traffic.until_served_by("b")
        assert traffic.failures == []
    name = "listener_manager.lds.update_rejected"
    stats = json.loads(await envoy.admin_page(f"/stats?filter=^{re.escape(name)}$&format=json"))["stats"]
    assert {stat["name"]: stat["value"] for stat in stats if "name" in stat} == {name: 1}
    assert sum("rejected" in line for line in route.lines) == 1
    assert await route.stop() == 0


@pytest.mark.deep
async def test_one_of_two_control_planes_is_enough(env, envoy, backends, tmp_path):
    """Both control planes configure Envoy to prefer its own zone."""
    authority = Authority(tmp_path / "ca")
    server_pair, client_pair = authority.issue("server"), authority.issue("envoy")
    planes = []
    for port in free_ports(2):
        envoy.server = f"127.0.0.1:{port}"
        flags = ["--prefer-zone", *server_pair.flags(), f"--client-ca-file={authority.cert}"]
        planes.append((await envoy.route(*flags), envoy.server))
    await backends.announce("a", zone="za")
    await backends.announce("far", zone="zb")
    servers = [f"--server={server}" for _, server in planes]
    flags = ["--node-id=e1", "--zone=za", f"--ca-file={authority.cert}", *client_pair.flags()]
    await envoy.start("--delta", *servers, *flags)
    async with sending_requests(envoy.url) as traffic:
        await traffic.until_served_by("a")
        traffic.failures.clear()
        connected_message = "is connected, incremental"
        active_plane = next(
            plane for plane, _ in planes if any(connected_message in line for line in plane.lines)
        )
        await active_plane.kill()
        await backends.announce("b", zone="za")
        await traffic.until_served_by("a", "b")
        assert traffic.failures == []
