"""The proxy treats a request the same in HTTP/1.1 and HTTP/2, whichever client sends it."""

import asyncio
import json
from dataclasses import dataclass, field

import pytest

from kvstore.services.proxy.access_log import AccessLog
from kvstore.services.proxy.upstreams import Timeouts
from tests.integration.routing.http2.clients import Curl, Httpx, Java, Request, RequestFailed
from tests.integration.routing.http2.site import DATA, digest
from tools.launcher.waiting import until

pytestmark = pytest.mark.parametrize("version", ["1.1", "2"])


@pytest.fixture(scope="module")
def java(certificate, tmp_path_factory):
    with Java.started(certificate[0], tmp_path_factory.mktemp("java")) as started:
        yield started


@pytest.fixture(params=["curl", *(pytest.param(name, marks=pytest.mark.deep) for name in ("httpx", "java"))])
def client(request):
    return (
        request.getfixturevalue("java")
        if request.param == "java"
        else {"curl": Curl, "httpx": Httpx}[request.param]()
    )


@dataclass
class Case:
    request: Request = field(default_factory=Request)
    status: int = 200
    present: tuple = ()  # in the lowercased response, whose body is usually the request that the instance got
    absent: tuple = ()
    body: bytes | None = None
    instance: dict = field(default_factory=dict)


def post(upload, path="/", **options):
    return Request(path, "POST", upload=upload, **options)


CASES = {
    "target": Case(Request("/a%20b?c=d"), present=("get /a%20b?c=d\n",), absent=("transfer-encoding",)),
    "UTF-8 query": Case(Request("/?q=é"), present=("/?q=%c3%a9",)),
    "unusual method": Case(Request(method="PURGE"), present=("purge /",)),
    "invalid method": Case(Request(method="GET!"), 400),
    "forwarding headers": Case(
        Request(headers=(("X-Forwarded-For", "forged"), ("X_Real_IP", "forged"))),
        present=("\nhost: shop.example", "x-forwarded-for: 127.0.0.1", "x-forwarded-proto: https"),
        absent=("forged",),
    ),
    "long header": Case(Request(headers=(("A", "a" * 17_000),)), 400, present=("longer than 16384",)),
    "many headers": Case(
        Request(headers=tuple((f"A{n}", "a") for n in range(130))), 400, present=("128 headers",)
    ),
    **{
        f"download of {n}": Case(Request(f"/bytes/{n}"), body=DATA[:n])
        for n in (0, 65_536, 65_537, len(DATA))
    },
    **{
        f"upload of {n}": Case(post(DATA[:n]), present=(digest(DATA[:n]), f"content-length: {n}\n"))
        for n in (0, 65_536, 65_537, len(DATA))
    },
    "upload without a length": Case(post(DATA, is_chunked=True), present=(digest(DATA), "chunked")),
    "100-continue": Case(post(b"a", headers=(("Expect", "100-continue"),)), present=(digest(b"a"),)),
    "response before the upload ends": Case(post(DATA, "/status/413"), 413),
    "chunked response": Case(Request("/chunks"), body=b"data: tick\n\n"),
    "HEAD": Case(Request("/bytes/100000", "HEAD"), present=("content-length: 100000",), body=b""),
    "204": Case(Request("/status/204"), 204, body=b""),
    "304": Case(Request("/status/304"), 304, body=b""),
    "response headers": Case(
        Request("/status/200?Set-Cookie=a&Set-Cookie=b&Connection=hop&Hop=1&Keep-Alive=1&Empty="),
        present=("set-cookie: a\r\nset-cookie: b", "empty:", "date: "),
        absent=("hop", "keep-alive"),
    ),
    "sticky cookie": Case(instance={"sticky": True}, present=("set-cookie: ", "secure")),
    "stripped prefix": Case(
        Request("/docs/a"),
        instance={"routes": ("shop.example/docs",), "strip_prefix": True},
        present=("get /a\n",),
    ),
    "redirect": Case(
        Request("/a", host="blog.example"),
        308,
        instance={"routes": ("shop.example", "blog.example"), "redirect_to": "shop.example"},
        present=("location: https://shop.example",),
    ),
    "response timeout": Case(Request("/slow"), 504, instance={"response_timeout_ms": 50}),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_behavior(start, client, version, case):
    site = await start()
    site.local.announce("a", site.address, **case.instance)
    summary, response = await client.send(site, version, case.request)
    assert summary == f"{version} {case.status}"
    assert [text for text in case.present if text.encode() not in response.lower()] == []
    assert [text for text in case.absent if text.encode() in response.lower()] == []
    assert case.body in (None, response.partition(b"\r\n\r\n")[2])


async def test_a_client_that_expects_100_gets_it(start, version):
    _, response = await Curl().send(await start(), version, CASES["100-continue"].request)
    assert response.startswith(f"HTTP/{version} 100 ".encode())


@pytest.mark.parametrize("path", ["/broken", "/stalled"])
async def test_the_client_notices_an_incomplete_response(start, client, version, path):
    site = await start(timeouts=Timeouts(read_s=0.5))
    with pytest.raises(RequestFailed):
        await client.send(site, version, Request(path))
    assert site.local.proxy.services["web"].request_count


@pytest.mark.parametrize("is_supervised", [False, True])
async def test_a_request_in_progress_is_answered_during_a_stop(start, client, version, is_supervised):
    site = await start(stop_timeout_s=600.0, is_supervised=is_supervised, idle_grace_s=0.0)
    response = asyncio.create_task(client.send(site, version, post(b"order", "/slow")))
    await until(lambda: site.local.proxy.busy_connections)
    stop = asyncio.create_task(site.local.listener.stop())
    await asyncio.sleep(0.1)  # Anything that the proxy sends too early would fail the request in this time.
    site.may_finish.set()
    assert (await response)[0] == f"{version} 200"
    await asyncio.wait_for(stop, 10)


@pytest.mark.deep
@pytest.mark.parametrize("is_supervised", [False, True])
async def test_a_client_that_does_not_read_while_idle_does_not_delay_a_stop(start, version, is_supervised):
    site = await start(stop_timeout_s=600.0, is_supervised=is_supervised)
    async with Httpx().connect(site, version) as client:
        assert (await client.get(f"/bytes/{len(DATA)}")).content == DATA
        await asyncio.wait_for(site.local.listener.stop(), 10)


@pytest.mark.parametrize(
    ("request_", "statuses"),
    [
        (Request("/a", "head"), {"1.1": 400, "2": 400}),
        (Request("/a", headers=(("Cookie", "a=1; "),)), {"1.1": 200, "2": 400}),
    ],
    ids=["lowercase method", "trailing blank"],
)
async def test_a_rejected_request_is_answered_and_logged(start, version, request_, statuses, tmp_path):
    site = await start()
    log = site.local.proxy._access_log = AccessLog(str(tmp_path / "log"))
    assert (await Curl().send(site, version, request_))[0] == f"{version} {statuses[version]}"
    log.close()
    expected = {"client": "127.0.0.1", "method": request_.method, "status": statuses[version]}
    if version == "2":
        expected |= {"target": "/a", "host": f"shop.example:{site.port}"}
    assert json.loads((tmp_path / "log").read_text()).items() >= expected.items()


@pytest.mark.deep
@pytest.mark.parametrize("upload", [None, DATA], ids=["without a body", "with a body"])
async def test_java_gets_a_response_to_a_header_that_http2_forbids(start, java, version, upload):
    summary, _ = await java.send(await start(), version, post(upload, headers=(("TE", "gzip"),)))
    assert summary == {"1.1": "1.1 200", "2": "2 400"}[version]


async def test_a_request_is_held_and_logged(start, version, tmp_path):
    site = await start(hold_s=60.0)
    log = site.local.proxy._access_log = AccessLog(str(tmp_path / "log"))
    site.local.withdraw("a")
    upload = asyncio.create_task(Curl().send(site, version, post(DATA, "/a")))
    await until(lambda: site.local.proxy.held.count)
    site.local.announce("b", site.address)
    assert digest(DATA).encode() in (await upload)[1]
    log.close()
    expected = {"client": "127.0.0.1", "method": "POST", "target": "/a", "status": 200, "instance": "b"}
    assert json.loads((tmp_path / "log").read_text()).items() >= expected.items()
