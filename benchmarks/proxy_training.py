"""The built-in proxy's part of the training load. It uses only the packages that a build has."""

import asyncio

import aiohttp
import ngh2
from aiohttp import web

from tools.launcher.certificates import Authority, client_context
from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL

HOST, CONNECTIONS, REQUESTS, STREAMS = "web.example", 8, 400, 8
HEADERS = {"user-agent": "Mozilla/5.0", "accept": "*/*", "accept-encoding": "gzip, br", "cookie": "a=1; b=2"}


def path_of(number):
    """Returns a path that asks for a response of some size. Most responses are small."""
    return f"/{500_000 if number % 100 == 0 else 10_000 if number % 4 == 0 else 100}"


async def respond(request):
    await request.read()
    return web.Response(body=bytes(int(request.path[1:])))


async def send_http1(port, context):
    async with aiohttp.ClientSession(headers={"host": HOST, **HEADERS}, raise_for_status=True) as session:
        for number in range(REQUESTS):
            method, body = ("POST", bytes(500)) if number % 10 == 1 else ("GET", None)
            options = {
                "data": body,
                "ssl": context,
                "headers": {"connection": "close"} if number % 50 == 2 else {},
            }
            url = f"https://127.0.0.1:{port}{path_of(number)}"
            async with session.request(method, url, server_hostname=HOST, **options) as response:
                await response.read()


async def send_http2(port, context):
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=HOST)
    connection, sent, finished = ngh2.Connection(ngh2.Role.CLIENT), 0, 0
    connection.initiate_connection()
    while finished < REQUESTS:
        while sent < min(finished + STREAMS, REQUESTS):
            is_post = sent % 10 == 1
            fields = {":method": "POST" if is_post else "GET", ":scheme": "https", ":authority": HOST}
            fields |= {":path": path_of(sent), **HEADERS, **({"content-length": "500"} if is_post else {})}
            encoded = [(name.encode(), value.encode()) for name, value in fields.items()]
            stream = connection.send_request(encoded, end_stream=not is_post)
            if is_post:
                connection.send_data(stream, bytes(500), end_stream=True)
            sent += 1
        writer.write(connection.data_to_send())
        if not (data := await reader.read(1 << 18)):
            raise ConnectionError("the proxy has closed the connection")
        connection.receive_data(data)
        for event in connection.events():
            finished += isinstance(event, ngh2.StreamClosed)
            if isinstance(event, ngh2.ResponseReceived) and (b":status", b"200") not in event.headers:
                raise ConnectionError(f"the proxy has responded with {event.headers}")
    writer.close()


async def train_proxy(folder, programs, endpoints, timeout_s):
    """Sends requests through a proxy over HTTP/1.1 and HTTP/2, and stops it, so that it writes its profile."""
    web_port, port = free_ports(2)
    instance = await asyncio.get_running_loop().create_server(web.Server(respond), "127.0.0.1", web_port)
    authority, kvctl = Authority(folder), [*KVCTL, f"--endpoints={','.join(endpoints)}"]
    pair = authority.issue("web", hosts=[HOST])
    announce = ["announce", "site", f"--address=127.0.0.1:{web_port}", f"--route={HOST}", "--check=none"]
    announcer = await programs.start("announcer", [*kvctl, *announce, f"--ttl={timeout_s}s"])
    await announcer.wait_line("announced ", timeout_s)
    flags = [f"--listen-https=127.0.0.1:{port}", f"--tls-cert={pair.cert}", f"--tls-key={pair.key}"]
    proxy = await programs.start("proxy", [*kvctl, "route", "builtin", f"--state-dir={folder}/proxy", *flags])
    await proxy.wait_line("HTTPS on", timeout_s)
    for protocol, send in (("http/1.1", send_http1), ("h2", send_http2)):
        context = client_context(authority.cert)
        context.set_alpn_protocols([protocol])
        await asyncio.gather(*(send(port, context) for _ in range(CONNECTIONS)))
    await proxy.stop()
    await announcer.stop()
    instance.close()
    print(f"trained the proxy with {2 * CONNECTIONS * REQUESTS} requests")
