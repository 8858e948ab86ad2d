"""Envoy and gRPC clients with `kvctl route xds` without --service."""

import sys

import grpc
import pytest

from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.routing.xds.resources import MAX_WILDCARD_LABELS
from tests.support.routing import sites
from tools.launcher.proxies import ControlPlane, Envoy

STORES = ("kvstore",)


@pytest.fixture
async def client(store):
    async with Client(store.endpoint) as store_client:
        await store_client.delete("/kvstore/", prefix=True)
        yield store_client


async def start_router(env, control_plane, *options):
    router = await env.kvctl("router", "route", *control_plane.route_arguments(), *options)
    await router.wait_line("listening on")
    return router


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags", [(), pytest.param(("--delta",), marks=pytest.mark.deep)], ids=["sotw", "delta"]
)
async def test_requests_are_routed_by_host_and_path(env, client, tmp_path, flags):
    envoy = Envoy(env, tmp_path)
    router = await start_router(env, envoy, f"--envoy-listener={envoy.address}")
    await envoy.start(*flags)
    async with sites.all_sites(env.endpoint):
        await sites.check_matching(envoy.url, [*sites.CASES, ("a.apps.example.:80", "/", "tenants")])
        await sites.check_adding_a_site(client, envoy.url)
    assert "listener_manager.listener_modified: 0" in await envoy.admin_page("/stats")
    assert not [line for line in router.lines if "rejected" in line]


@pytest.mark.deep
async def test_odd_services_and_a_restart_do_not_affect_other_sites(env, client, tmp_path):
    envoy = Envoy(env, tmp_path)
    longest_suffix = ".".join(["a" * 19] * (MAX_WILDCARD_LABELS - 1))
    async with (
        sites.site(client, "shop", ["shop.example"]),
        sites.site(client, "odd", [f"*.{longest_suffix}", "*" + ".b" * 100, "odd.example/a"]),
    ):
        instance_with_invalid_zone = (
            '{"version":1,"service":"z","id":"a","address":"127.0.0.1:9","state":"ready","zone":"\\ud800"}'
        )
        await client.put("/kvstore/services/z/a", instance_with_invalid_zone)
        router = await start_router(env, envoy, f"--envoy-listener={envoy.address}")
        await envoy.start()
        cases = [
            ("shop.example", "/", "shop"),
            (f"x.{longest_suffix}", "/", "odd"),
            ("odd.example", "/a", "odd"),
        ]
        await sites.check_matching(envoy.url, cases)
        await router.wait_line(r"Envoy cannot serve \*\.b")
        await router.kill()
        async with sites.site(client, "api", ["shop.example/api"]):
            await start_router(env, envoy, f"--envoy-listener={envoy.address}")
            await sites.check_matching(envoy.url, [*cases, ("shop.example", "/api", "api")])


@pytest.mark.deep
async def test_a_grpc_client_resolves_a_service_that_appears_later(env, client, tmp_path):
    async def name(request, context):
        return b"greeter-1"

    control_plane = ControlPlane(env, tmp_path)
    router = await start_router(env, control_plane)
    command = [sys.executable, "-m", "tests.support.routing.grpc_calls", "xds:///greeter"]
    calls = await env.programs.start(
        "calls", command, {"GRPC_XDS_BOOTSTRAP": str(await control_plane.bootstrap("grpc"))}
    )
    await router.wait_line("is connected")
    server = grpc.aio.server()
    handlers = {"Name": grpc.unary_unary_rpc_method_handler(name)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Echo", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with announce("greeter", address=f"127.0.0.1:{port}", endpoints=client):
            await calls.wait_line("^greeter-1$")
    finally:
        await server.stop(0)
