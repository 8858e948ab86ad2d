"""The built-in proxy with failing instances, a shutdown, a lost store, new certificates and process limits."""

import asyncio
import contextlib
import os
import resource
import shutil

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.proxy.balance import Algorithm
from kvstore.services.proxy.ejection import EjectionPolicy
from kvstore.services.proxy.retry import Fault, RetryBudget
from kvstore.services.proxy.status import StatusServer
from kvstore.shared.system.listening import listen
from tests.support.routing import sites
from tests.support.routing.clients import count_responses, sending_requests
from tests.support.routing.instances import (
    echo,
    local_proxy,
    name_responder,
    raw_responder,
    read_head,
)
from tools.launcher.certificates import Authority, client_context
from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL, require_program
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

DEAD_ADDRESS = "127.0.0.1:1"  # nothing listens on this port
LONG_EJECTION = EjectionPolicy(consecutive_failures=3, base_s=60.0, max_s=600.0)


def faults(local, name):
    return next(upstream.faults for upstream in local.proxy.upstreams if upstream.instance.id == name)


async def test_requests_with_side_effects_are_not_retried():
    async with local_proxy(name_responder("a"), raw_responder(b""), ejection=LONG_EJECTION) as local:
        assert await count_responses(local.url, 20, "POST") == {"a": 17, "502": 3}


async def test_instance_that_refuses_connections_is_tried_once():
    async with local_proxy(
        name_responder("a"), DEAD_ADDRESS, DEAD_ADDRESS, DEAD_ADDRESS, ejection=LONG_EJECTION
    ) as local:
        assert await count_responses(local.url, 20, "POST") == {"a": 20}
        assert [faults(local, name)[Fault.CONNECT_FAILED] for name in "bcd"] == [1, 1, 1]
        local.withdraw("a")  # all remaining instances are ejected, so all are tried
        assert await count_responses(local.url, 1) == {"503": 1}
        assert [faults(local, name)[Fault.CONNECT_FAILED] for name in "bcd"] == [2, 2, 2]


@pytest.mark.parametrize(
    ("response", "is_other_dead", "status"),
    [(b"nonsense\r\n", False, 502), (b"", True, 502), (None, True, 503)],
)
async def test_error_response_has_the_right_status_and_no_address(response, is_other_dead, status, caplog):
    async with local_proxy(DEAD_ADDRESS if response is None else raw_responder(response)) as local:
        address = local.instances["a"].address
        local.withdraw("a")
        local.announce(address, address)  # the default ID is the address
        if is_other_dead:
            local.announce("dead", DEAD_ADDRESS)
        async with local.client.get("/") as reply:
            assert reply.status == status
            assert "127.0.0.1" not in await reply.text()
    assert "127.0.0.1" in caplog.text


async def test_gateway_errors_eject_an_instance():
    async def unavailable(_):
        return web.Response(status=503)

    async with local_proxy(unavailable, name_responder("b"), ejection=LONG_EJECTION) as local:
        assert await count_responses(local.url, 20) == {"503": 3, "b": 17}


async def test_without_retry_budget_the_client_gets_the_error():
    no_ejection, budget = EjectionPolicy(consecutive_failures=0), RetryBudget(share=0.0, min_per_s=0.2)
    async with local_proxy(
        name_responder("a"), raw_responder(b""), ejection=no_ejection, retry_budget=budget
    ) as local:
        assert await count_responses(local.url, 20) == {"a": 12, "502": 8}  # two of ten failures were retried
        assert (
            local.proxy.services["web"].retry_budget.retry_count,
            local.proxy.services["web"].retry_budget.refused_count,
        ) == (2, 8)


async def test_least_requests_avoids_slow_instances():
    may_finish = asyncio.Event()

    async def slow(_):
        await may_finish.wait()
        return web.Response(text="slow")

    async with (
        http_server(name_responder("b")) as second,
        local_proxy(slow, algorithm=Algorithm.LEAST_REQUESTS) as local,
    ):
        slow_request = asyncio.ensure_future(count_responses(local.url, 1))

        await until(lambda: len(local.proxy.busy_connections) == 1, "a request to reach the slow instance")
        local.announce("b", second)
        assert await count_responses(local.url, 10) == {"b": 10}
        may_finish.set()
        assert await slow_request == {"slow": 1}


@pytest.mark.slow
async def test_stop_finishes_requests_and_closes_idle_connections():
    async def slow(request):
        if request.raw_path != "/slow":
            return web.Response(text="fast")
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"begun, ")
        await response.write(await request.read())
        return response

    async with local_proxy(slow, stop_timeout_s=30.0, idle_grace_s=1.0) as local:
        idle_reader, idle_writer = await local.connect()
        late_reader, late_writer = await local.connect()
        busy_reader, busy_writer = await local.connect()
        busy_writer.write(b"POST /slow HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        await read_head(busy_reader)
        for reader, writer in ((idle_reader, idle_writer), (late_reader, late_writer)):
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b"Connection: close" not in await read_head(reader)
            assert await reader.readexactly(4) == b"fast"
        stop_task = asyncio.ensure_future(local.listener.stop())

        await until(lambda: local.proxy.is_stopping, "the shutdown to begin")
        late_writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")  # simulates a request that was in transit
        assert b"Connection: close" in await read_head(late_reader)
        assert await late_reader.read() == b"fast"
        assert await idle_reader.read() == b""
        with pytest.raises(OSError):
            await local.connect()
        assert not stop_task.done()
        busy_writer.write(b"4\r\ndone\r\n0\r\n\r\n")
        assert (await asyncio.wait_for(busy_reader.read(), 10)).endswith(b"begun, \r\n4\r\ndone\r\n0\r\n\r\n")
        await asyncio.wait_for(stop_task, 10)
        for writer in (idle_writer, late_writer, busy_writer):
            writer.close()


async def test_the_status_page():
    async with http_server(name_responder("a")) as good_address, local_proxy(ejection=LONG_EJECTION) as local:
        status = StatusServer(local.proxy)
        await status.start(listen([("127.0.0.1", 0)]))
        async with aiohttp.ClientSession(f"http://{status.address}") as client:
            async with client.get("/ready") as response:
                assert response.status == 503
            local.announce("a", good_address, zone="eu-1")
            local.announce("b", DEAD_ADDRESS)
            await count_responses(local.url, 4)
            async with client.get("/ready") as response:
                assert response.status == 200
            async with client.get("/") as response:
                page = await response.json()
            a, b = page.pop("instances")
            assert page.pop("retries") == {"made": 1, "refused": 0}
            assert page == {"service": "web", "stopping": False, "requests": 4, "in_flight": 0}
            assert a.pop("ejected_s") == 0 < b.pop("ejected_s") <= 60
            defaults = {
                "state": "ready",
                "weight": 100,
                "in_flight": 0,
                "websockets": 0,
                "answers": {},
                "faults": {},
            }
            assert a == defaults | {
                "instance": "a",
                "address": good_address,
                "zone": "eu-1",
                "answers": {"2xx": 4},
            }
            assert b == defaults | {
                "instance": "b",
                "address": DEAD_ADDRESS,
                "zone": "",
                "faults": {"not connected": 1},
            }
            async with client.get("/metrics") as response:
                lines = (await response.text()).splitlines()
            assert 'kvstore_route_answers_total{class="2xx",instance="a",service="web"} 4.0' in lines
            assert 'kvstore_route_faults_total{fault="not connected",instance="b",service="web"} 1.0' in lines
            assert 'kvstore_route_ejected{instance="b",service="web"} 1.0' in lines
            assert 'kvstore_route_retries_total{service="web"} 1.0' in lines
        await status.stop()


STORES = ("kvstore",)


@pytest.mark.slow
async def test_proxy_and_announcers_continue_without_the_store(store, env):
    await env.announce("a")
    await env.announce("b")
    async with sending_requests(await env.builtin("--balance=least-requests")) as traffic:
        await traffic.until_served_by("a", "b")
        await asyncio.to_thread(store.kill)
        c = await env.start_announce("c")
        await c.wait_line("the store cannot be reached: .*; retrying")
        env.kill_web("a")  # without the store, the proxy must detect this itself
        await traffic.until_served_by("b")
        await asyncio.to_thread(store.serve)
        await traffic.until_served_by("b", "c")
        assert traffic.failures == []


@pytest.mark.slow
async def test_every_listen_address_is_served(env):
    await env.announce("a")
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    words = ["route", "builtin", f"--service={env.service}", f"--listen={first}", f"--listen={second}"]
    proxy = await env.kvctl("proxy", *words)
    await proxy.wait_line(f"listening on {first}$")
    await proxy.wait_line(f"also serving {second}$")
    for address in (first, second):
        assert await count_responses(f"http://{address}/", 1) == {"a": 1}
    other = await env.kvctl("other", *words[:3], "--listen=127.0.0.1:0", f"--listen={second}")
    assert await other.wait_exit() != 0
    assert "address already in use" in other.tail().lower()


@pytest.mark.slow
async def test_websockets_of_one_site_do_not_exhaust_the_limit_on_open_files(env):
    command = [
        "sh",
        "-c",
        'ulimit -n 256; exec "$@"',
        "sh",
        *KVCTL,
        "route",
        "builtin",
        "--listen=127.0.0.1:0",
    ]
    async with (
        Client(env.endpoint) as client,
        http_server(echo) as address,
        announce("chat", address=address, routes=["chat.example"], endpoints=client),
        sites.site(client, "shop", ["shop.example"]),
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
        contextlib.AsyncExitStack() as stack,
    ):
        proxy = await env.programs.start("proxy", command, {"KVCTL_ENDPOINTS": env.endpoint})
        url = f"http://{(await proxy.wait_line('listening on (.*)'))[1]}"
        await sites.check_matching(url, [("shop.example", "/", "shop"), ("chat.example", "/", 400)])
        websockets = []
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            for _ in range(128):
                handshake = session.ws_connect(url, headers={"Host": "chat.example"})
                websockets.append(await stack.enter_async_context(handshake))
        assert len(websockets) > 80
        responders = [sites.responder(session, url, "shop.example", "/") for _ in range(10)]
        assert await asyncio.gather(*responders) == ["shop"] * 10
        await websockets[0].send_str("hello")
        assert await websockets[0].receive_str() == "hello"


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_proxy_without_free_descriptors_ejects_no_instance(env, backends, host):
    async with http_server(name_responder("a")) as address:
        await backends.put(Instance(env.service, "a", address.replace("127.0.0.1", host)))
        proxy = await env.kvctl(
            "proxy", "route", "builtin", f"--service={env.service}", "--listen=127.0.0.1:0"
        )
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", (await proxy.wait_line(r"listening on .*:(\d+)"))[1]
        )

        writer.write(b"HEAD / HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
        assert b" 100 " in await read_head(reader), (
            "the proxy must have accepted the connection and know the instance"
        )
        limits = resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        writer.write(b"x")
        assert b" 503 " in await read_head(reader)
        resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE, limits)
        writer.write(b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b" 200 " in await read_head(reader)
        writer.close()
        assert await proxy.stop() == 0
        assert "the proxy cannot open a connection" in proxy.tail()
        assert "ejected" not in proxy.tail()


async def curl(*words):
    process = await asyncio.create_subprocess_exec(
        require_program("curl"), "-s", *words, stdout=asyncio.subprocess.PIPE
    )
    out, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out.decode()


@pytest.mark.slow
async def test_tls_with_a_renewed_certificate(env, backends, tmp_path):
    async def respond(request):
        if "Upgrade" in request.headers:
            return await echo(request)
        return web.Response(text=request.headers["X-Forwarded-Proto"])

    first, second = Authority(tmp_path / "first"), Authority(tmp_path / "second")
    pair, other = first.issue("web"), second.issue("web")
    cert, key = tmp_path / "web.pem", tmp_path / "web.key"

    def install(new_cert, new_key):
        for source, target in ((new_cert, cert), (new_key, key)):
            shutil.copy(source, tmp_path / "new")
            os.replace(tmp_path / "new", target)

    install(pair.cert, pair.key)
    async with http_server(respond) as address:
        await backends.put(Instance(env.service, "a", address))
        words = ["route", "builtin", f"--service={env.service}", "--listen=127.0.0.1:0"]
        words += [f"--tls-cert={other.cert}", f"--tls-key={other.key}"]  # the last pair is used
        proxy = await env.kvctl("proxy", *words, f"--tls-cert={cert}", f"--tls-key={key}")
        url = f"https://{(await proxy.wait_line('listening on (.*)'))[1]}/"
        assert await curl("--cacert", str(first.cert), url) == (0, "https")
        assert (await curl("--cacert", str(second.cert), url))[0] != 0
        exit_status, _ = await curl("--cacert", str(first.cert), "--tls-max", "1.1", url)
        assert exit_status == 35  # curl's status for a failed TLS handshake
        context = client_context(first.cert)
        async with aiohttp.ClientSession() as session, session.ws_connect(url, ssl=context) as socket:
            await socket.send_str("hello")
            assert await socket.receive_str() == "hello"
            install(other.cert, pair.key)  # the key has not been replaced yet
            assert (await curl("--cacert", str(first.cert), url))[0] == 0
            await proxy.wait_line("error: tls: private key .* does not match public key .*continuing with")
            install(other.cert, other.key)
            assert (await curl("--cacert", str(second.cert), url))[0] == 0
            assert (await curl("--cacert", str(first.cert), url))[0] != 0
            await socket.send_str("still the old one here")
            assert await socket.receive_str() == "still the old one here"
        assert await proxy.stop() == 0
