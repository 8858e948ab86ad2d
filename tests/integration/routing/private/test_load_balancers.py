"""The PROXY protocol: who may send it, and real TCP load balancers in front of `kvctl route builtin`."""

import asyncio
import contextlib
import ssl
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.proxy.headers import TrustedProxies
from tests.integration.routing.http2.site import run
from tests.integration.routing.https.world import World
from tests.integration.routing.private.visits import (
    BALANCER,
    ENTRIES,
    OFFICE,
    OFFICE_NETWORK,
    OUTSIDE,
    TEAM,
    request,
    show_forwarding,
    visit,
)
from tests.support.routing.instances import local_proxy
from tools.launcher.certificates import client_context
from tools.launcher.cluster import running_cluster
from tools.launcher.pebble import running_pebble
from tools.launcher.ports import free_ports
from tools.launcher.programs import MissingRequirement, require_program
from tools.launcher.routing import environment, http_server
from tools.launcher.waiting import until

LISTED = TrustedProxies([BALANCER])
V1 = b"PROXY TCP4 192.0.2.7 127.0.0.1 1 2\r\n"
V2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes([192, 0, 2, 7, 127, 0, 0, 1, 0, 1, 0, 2])
LOCAL = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"
FORGED = {"X-Forwarded-For": "198.51.100.1", "X-Forwarded-Proto": "https", "X-Real-IP": "198.51.100.1"}
NGINX_STREAM = Path("/usr/lib/nginx/modules/ngx_stream_module.so")


@pytest.mark.parametrize(
    ("source", "header", "status", "body"),
    [
        (BALANCER, V1, 200, "192.0.2.7 http"),
        (BALANCER, V2, 200, "192.0.2.7 http"),
        (BALANCER, LOCAL, 200, f"{BALANCER} http"),
        (BALANCER, f"PROXY TCP4 {BALANCER} 127.0.0.1 1 2\r\n".encode(), 200, f"{BALANCER} http"),
        # An HTTP proxy in --trust, such as a CDN, may be in front of the load balancer.
        (BALANCER, V1.replace(b".7", b".8"), 200, "198.51.100.1, 192.0.2.8 https 198.51.100.1"),
        (BALANCER, b"", 0, ""),
        (BALANCER, b"PROXY TCP4 nonsense\r\n", 0, ""),
        (BALANCER, V1 + V1, 400, None),
        (BALANCER, V2 + V2, 400, None),
        (OUTSIDE, V1, 400, None),
        (OUTSIDE, V2, 400, None),
        (OUTSIDE, b"", 200, f"{OUTSIDE} http"),
    ],
)
async def test_exactly_the_listed_peers_send_the_header_and_gain_no_trust(source, header, status, body):
    trusted = TrustedProxies([BALANCER, "192.0.2.8"])
    async with local_proxy(show_forwarding, balancers=LISTED, trusted=trusted) as local:
        response = await visit(local.listener.address, source, header + request(**FORGED))
        assert response == (status, response[1] if body is None else body)
        await until(lambda: not local.proxy.connections and not local.proxy.clients.by_name)


async def test_the_limits_count_a_connection_for_its_visitor_once_the_header_is_complete(caplog):
    async with local_proxy(balancers=LISTED) as local:
        (_, named), (_, silent) = await local.connect(BALANCER), await local.connect(BALANCER)
        with contextlib.closing(named), contextlib.closing(silent):
            named.write(V2[:20])
            await until(lambda: sum(one.received_bytes for one in local.proxy.connections) == 20)
            assert local.proxy.clients.by_name.keys() == {BALANCER}
            named.write(V2[20:])
            await until(lambda: local.proxy.clients.by_name.keys() == {BALANCER, "192.0.2.7"})
        await until(lambda: not local.proxy.clients.by_name)
    assert not caplog.records  # A TCP health check sends nothing.


async def test_a_handshake_may_arrive_together_with_the_header(tmp_path):
    key, certificate = tmp_path / "key", tmp_path / "certificate"
    subject = ("-subj=/CN=a.example", "-addext=subjectAltName=DNS:a.example", "-nodes")
    await run("openssl", "req", "-x509", "-newkey=ed25519", *subject, f"-keyout={key}", f"-out={certificate}")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context(certificate).wrap_bio(incoming, outgoing, server_hostname="a.example")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    async with local_proxy(balancers=LISTED, tls=context) as local:
        reader, writer = await local.connect(BALANCER)
        with contextlib.closing(writer):
            writer.write(V2 + outgoing.read())
            assert await asyncio.wait_for(reader.readexactly(1), 10) == b"\x16"  # a handshake record


def haproxy(path, ports, option):
    sections = "".join(
        f"listen p{port}\n bind 127.0.0.1:{port}\n server a 127.0.0.1:{to} source {BALANCER} {option}\n"
        for port, to in ports.items()
    )
    path.write_text(
        f"defaults\n mode tcp\n timeout client 9s\n timeout server 9s\n timeout connect 9s\n{sections}"
    )
    return [require_program("haproxy"), "-db", "-f", str(path)]


def nginx(path, ports, option):
    if not NGINX_STREAM.exists():
        raise MissingRequirement("nginx lacks its stream module: run `apt-get install libnginx-mod-stream`")
    servers = "".join(
        f"server {{ listen 127.0.0.1:{port}; proxy_pass 127.0.0.1:{to}; proxy_bind {BALANCER}; {option}; }}\n"
        for port, to in ports.items()
    )
    process = f"daemon off; master_process off; pid {path}.pid;"
    path.write_text(f"load_module {NGINX_STREAM}; {process} events {{}} stream {{\n{servers}}}\n")
    return [require_program("nginx"), "-e", "stderr", "-c", str(path)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("balancer", "option"),
    [
        (haproxy, "send-proxy-v2 proxy-v2-options crc32c check inter 100ms"),
        pytest.param(haproxy, "send-proxy check inter 100ms", marks=pytest.mark.deep),
        (nginx, "proxy_protocol on"),
    ],
)
async def test_a_private_site_gets_its_certificate_and_visitors_through_a_load_balancer(
    tmp_path, monkeypatch, balancer, option
):
    monkeypatch.setenv("RES_OPTIONS", "attempts:0")  # keeps the proxy from looking up names beyond this host
    http_port, https_port = free_ports(2)
    async with contextlib.AsyncExitStack() as stack:
        cluster = stack.enter_context(running_cluster())
        pebble = stack.enter_context(running_pebble(tmp_path, http_port))
        client = await stack.enter_async_context(Client(cluster.endpoints))
        env = await stack.enter_async_context(environment("", cluster.endpoints[0]))
        world = World(tmp_path, cluster, client, env, pebble)
        proxy = await world.proxy(*pebble.flags, f"--proxy-protocol={BALANCER}").start()
        ports = dict(zip((http_port, https_port), proxy.ports, strict=False))
        await env.programs.start("balancer", balancer(tmp_path / "balancer.conf", ports, option))

        async def curl(source, url, *flags):
            port = https_port if url.startswith("https") else http_port
            words = ("-sk", "--noproxy", "*", "--interface", source, "--connect-to", f"::127.0.0.1:{port}")
            output = (await run("curl", *words, "-w", "\n%{http_code} %{http_version}", *flags, url))[1]
            body, _, status = output.decode().rpartition("\n")
            return status, body

        async def is_forwarding():
            return (await curl(OFFICE, "http://127.0.0.1/"))[0] != "000 0"

        await until(is_forwarding)
        address = await stack.enter_async_context(http_server(show_forwarding))
        for service, rules in (
            ("app", {"site_password": ENTRIES[TEAM]}),
            ("lan", {"plain_http": True}),
        ):
            await stack.enter_async_context(
                announce(
                    service,
                    address=address,
                    routes=f"{service}.example",
                    endpoints=client,
                    allow=OFFICE_NETWORK,
                    **rules,
                )
            )
        await proxy.until_served("app.example")
        assert pebble.issued_count == 1 and not pebble.failed_validations
        url, forged = "https://app.example/", ("-H", f"X-Forwarded-For: {OFFICE}")
        for version in ("1.1", "2"):
            flags = (f"--http{version}", "-u", TEAM)
            assert await curl(OFFICE, url, *flags) == (f"200 {version}", f"{OFFICE} https")
            assert (await curl(OFFICE, url, flags[0]))[0] == f"401 {version}"
            assert (await curl(OUTSIDE, url, *flags))[0] == f"403 {version}"
            assert (await curl(OUTSIDE, url, *flags, *forged))[0] == f"403 {version}"
        assert (await curl(OFFICE, "http://app.example/"))[0] == "308 1.1"
        assert await curl(OFFICE, "http://lan.example/") == ("200 1.1", f"{OFFICE} http")
        assert (await curl(OUTSIDE, "http://lan.example/"))[0] == "403 1.1"
        assert "closing a connection" not in "".join(proxy.program.lines)
