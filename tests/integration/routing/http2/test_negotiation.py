"""What real clients negotiate with the HTTPS port, and how it rejects others."""

import asyncio
import contextlib
import os
import ssl
import sys

import pytest

from tests.integration.console.browser import chromium
from tests.integration.routing.http2.site import run

STORES = ("kvstore",)
PAGE_SCRIPT = """return (async () => {
  window.sources = [1, 2, 3, 4, 5, 6, 7].map((n) => new EventSource(`/events?${n}`));
  await Promise.all(sources.map((source) => new Promise((resolve) => (source.onmessage = resolve))));
  const socket = new WebSocket(`wss://${location.host}/socket`);
  socket.onopen = () => socket.send("echo");
  const message = await new Promise((resolve) => (socket.onmessage = resolve));
  const upload = await fetch("/", {method: "POST", body: new Uint8Array(3e6)});
  return [performance.getEntriesByType("navigation")[0].nextHopProtocol, message.data, upload.status];
})()"""
NODE_SCRIPT = """const session = require("http2").connect(process.argv[1]);
let size = 0;
session.request({":path": "/bytes/3000000"}).on("data", (part) => (size += part.length)).on("end", () => {
  console.log(session.alpnProtocol, size);
  session.close();
});"""


@pytest.mark.slow
async def test_chromium_uses_http2_alongside_a_websocket(start):
    site = await start()

    def visit():
        with chromium(["--ignore-certificate-errors"]) as page:
            page.open(site.url)
            return page.run(PAGE_SCRIPT)

    assert await asyncio.to_thread(visit) == ["h2", "echo", 200]


@pytest.mark.slow
async def test_node_uses_http2(start):
    site = await start()
    env = {**os.environ, "NODE_EXTRA_CA_CERTS": str(site.ca_file)}
    assert await run("node", "-e", NODE_SCRIPT, site.url, env=env) == (0, b"h2 3000000\n")


async def test_h2load_uses_http2(start):
    _, output = await run("h2load", "-n500", "-c2", "-m40", (await start()).url + "/bytes/10000")
    assert b"Application protocol: h2" in output and b"500 succeeded" in output


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "version"), [((), b"2"), (("--http2=false",), b"1.1")])
async def test_a_flag_turns_http2_off(env, certificate, flags, version):
    ca_file, pair = certificate
    tls = (f"--tls-cert={pair.cert}", f"--tls-key={pair.key}")
    proxy = await env.kvctl("proxy", "route", "builtin", "--listen=127.0.0.1:0", "--hold=0", *tls, *flags)
    url = "https://" + (await proxy.wait_line(r"listening on (\S+)"))[1]
    curl = ("-so", os.devnull, "--noproxy", "*", "--cacert", ca_file, "-w", "%{http_version}")
    assert await run("curl", *curl, url) == (0, version)


@pytest.mark.parametrize(
    ("ciphers", "exit_status"), [("AESGCM", 0), ("CHACHA20", 0), ("ALL:!AESGCM:!CHACHA20", 35)]
)
async def test_tls_1_2_has_only_modern_cipher_suites(start, ciphers, exit_status):
    site = await start()
    assert (await site.curl("/", "--tls-max", "1.2", "--ciphers", ciphers))[0] == exit_status


async def test_a_non_ascii_server_name_gets_an_alert_and_no_traceback(start, monkeypatch):
    site, hello, reported = await start(), ssl.MemoryBIO(), []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(
        ssl.MemoryBIO(), hello, server_hostname="shop.example"
    )
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    response = await site.local.exchange(hello.read().replace(b"shop.", b"sh\xc3\xb6."))
    assert response.startswith(b"\x15") and not reported


async def test_plain_http_gets_an_explanation_and_is_not_forwarded(start):
    site = await start()
    response = await site.local.exchange(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 20_000)
    assert response.startswith(b"HTTP/1.1 400 ") and response.count(b"use an https:// URL") == 1
    assert site.local.proxy.services["web"].request_count == 0
