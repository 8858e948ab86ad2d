"""The proxy treats a request the same in HTTP/1.1 and HTTP/2."""

import asyncio
import json
from dataclasses import dataclass, field

import pytest

from kvstore.services.routing.builtin.access_log import AccessLog
from kvstore.services.routing.builtin.upstreams import Timeouts
from tests.integration.routing.http2.site import DATA, digest
from tools.launcher.waiting import until

pytestmark = pytest.mark.parametrize("version", ["1.1", "2"])
POST, STREAMED = ("--data-binary", "@-"), ("-X", "POST", "-H", "Expect:", "-T", "-")


@dataclass
class Case:
    path: str = "/"
    flags: tuple = ()
    status: int = 200
    present: tuple = ()  # in the lowercased response, whose body is usually the request that the instance got
    absent: tuple = ()
    body: bytes | None = None
    upload: bytes = b""
    instance: dict = field(default_factory=dict)


def headers(*lines):
    return tuple(f"-H{line}" for line in lines)


CASES = {
    "target": Case("/a%20b?c=d", present=("get /a%20b?c=d\n",), absent=("transfer-encoding",)),
    "UTF-8 query": Case("/?q=é", present=("/?q=%c3%a9",)),
    "unusual method": Case(flags=("-X", "PURGE"), present=("purge /",)),
    "lowercase method": Case(flags=("-X", "head"), status=400),
    "forwarding headers": Case(
        flags=headers("Host: shop.example", "X-Forwarded-For: forged", "X_Real_IP: forged"),
        present=("\nhost: shop.example", "x-forwarded-for: 127.0.0.1", "x-forwarded-proto: https"),
        absent=("forged",),
    ),
    "long header": Case(flags=headers("A: " + "a" * 17_000), status=400, present=("longer than 16384",)),
    "many headers": Case(
        flags=headers(*(f"A{n}: a" for n in range(130))), status=400, present=("128 headers",)
    ),
    **{f"download of {n}": Case(f"/bytes/{n}", body=DATA[:n]) for n in (0, 65_536, 65_537, len(DATA))},
    **{
        f"upload of {n}": Case(
            flags=POST, upload=DATA[:n], present=(digest(DATA[:n]), f"content-length: {n}\n")
        )
        for n in (0, 65_536, 65_537, len(DATA))
    },
    "upload without a length": Case(flags=STREAMED, upload=DATA, present=(digest(DATA), "chunked")),
    "100-continue": Case(
        flags=(*POST, *headers("Expect: 100-continue")), upload=b"a", present=(" 100 ", digest(b"a"))
    ),
    "response before the upload ends": Case("/status/413", POST, 413, upload=DATA),
    "chunked response": Case("/chunks", body=b"data: tick\n\n"),
    "HEAD": Case("/bytes/100000", ("-I",), present=("content-length: 100000",), body=b""),
    "204": Case("/status/204", status=204, body=b""),
    "304": Case("/status/304", status=304, body=b""),
    "response headers": Case(
        "/status/200?Set-Cookie=a&Set-Cookie=b&Connection=hop&Hop=1&Keep-Alive=1&Empty=",
        present=("set-cookie: a\r\nset-cookie: b", "empty:", "date: "),
        absent=("hop", "keep-alive"),
    ),
    "sticky cookie": Case(instance={"sticky": True}, present=("set-cookie: ", "secure")),
    "stripped prefix": Case(
        "/docs/a",
        headers("Host: shop.example"),
        instance={"routes": ("shop.example/docs",), "strip_prefix": True},
        present=("get /a\n",),
    ),
    "redirect": Case(
        "/a",
        headers("Host: blog.example"),
        308,
        instance={"routes": ("shop.example", "blog.example"), "redirect_to": "shop.example"},
        present=("location: https://shop.example/a",),
    ),
    "response timeout": Case("/slow", status=504, instance={"response_timeout_ms": 50}),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_behavior(start, version, case):
    site = await start()
    site.local.announce("a", site.address, **case.instance)
    flags = (f"--http{version}", "-i", "-w", "\n%{http_version} %{http_code}", *case.flags)
    exit_status, output = await site.curl(case.path, *flags, stdin=case.upload)
    response, _, summary = output.rpartition(b"\n")
    assert (exit_status, summary.decode()) == (0, f"{version} {case.status}")
    assert [text for text in case.present if text.encode() not in response.lower()] == []
    assert [text for text in case.absent if text.encode() in response.lower()] == []
    assert case.body in (None, response.partition(b"\r\n\r\n")[2])


@pytest.mark.parametrize("path", ["/broken", "/events"])
async def test_the_client_notices_an_incomplete_response(start, version, path):
    site = await start(timeouts=Timeouts(read_s=0.5))
    exit_status, _ = await site.curl(path, f"--http{version}")
    assert exit_status in (18, 56, 92)  # a partial file, a broken connection, a reset stream


async def test_a_request_is_held_and_logged(start, version, tmp_path):
    site = await start(hold_s=60.0)
    log = site.local.proxy._access_log = AccessLog(str(tmp_path / "log"))
    site.local.withdraw("a")
    upload = asyncio.create_task(site.curl("/a", f"--http{version}", *POST, stdin=DATA))
    await until(lambda: site.local.proxy.held.count)
    site.local.announce("b", site.address)
    assert digest(DATA).encode() in (await upload)[1]
    log.close()
    expected = {"client": "127.0.0.1", "method": "POST", "target": "/a", "status": 200, "instance": "b"}
    assert json.loads((tmp_path / "log").read_text()).items() >= expected.items()
