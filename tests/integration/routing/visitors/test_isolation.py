"""One visitor never affects another's session or login."""

import contextlib
import random
import re

import pytest

from kvstore.services.proxy.headers import TrustedProxies
from tests.support.routing.instances import local_proxy, raw_responder, read_head
from tools.launcher.waiting import until

GET = b"GET / HTTP/1.1\r\nHost: x\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n"


class Intranet:
    """An application that remembers who has logged in on each connection."""

    def __init__(self):
        self.users = {}

    async def serve(self, reader, writer):
        try:
            while True:
                if login := re.search(rb"Authorization: \w+ (\w+)", await read_head(reader)):
                    self.users[writer] = login[1]
                writer.write(OK + b"User: %b\r\n\r\n" % self.users.get(writer, b"nobody"))
        finally:
            self.users.pop(writer, None)


async def served_as(streams, headers=b""):
    reader, writer = streams
    writer.write(GET + headers + b"\r\n")
    return re.search(rb"User: (\w+)", await read_head(reader))[1]


@pytest.mark.parametrize("scheme", [b"NTLM", b"Negotiate", b"ntlm"])
async def test_logged_in_connection_serves_only_its_visitor(scheme):
    rng, intranet = random.Random(scheme), Intranet()
    async with local_proxy(intranet.serve, intranet.serve) as local:
        visitors, users = [await local.connect() for _ in range(4)], [b"nobody"] * 4
        for step in range(150):
            index, action, headers = rng.randrange(4), rng.random(), b""
            if action < 0.15:
                visitors[index][1].close()
                visitors[index], users[index] = await local.connect(), b"nobody"
            elif action < 0.3:
                users[index] = b"user%d" % step
                headers = b"Authorization: %b %b\r\n" % (scheme, users[index])
            assert await served_as(visitors[index], headers) == users[index]
        for _, writer in visitors:
            writer.close()
        await until(lambda: not intranet.users, "the logged-in connections are closed", 5)


async def test_login_does_not_outlast_a_request_from_a_trusted_proxy():
    async with local_proxy(Intranet().serve, trusted=TrustedProxies(["127.0.0.1"])) as local:
        streams = await local.connect()
        with contextlib.closing(streams[1]):
            assert await served_as(streams, b"Authorization: Negotiate alice\r\n") == b"alice"
            assert await served_as(streams) == b"nobody"


@pytest.mark.parametrize(
    ("control", "has_cookie"),
    [
        (b"Public", False),
        (b"max-age=60", False),
        (b"max-age=0, s-maxage=60", False),
        (b"max-age=0", True),
        (b"private, max-age=60", True),
        (b"no-store", True),
        (b"public\r\nSet-Cookie: session=1", True),
    ],
)
async def test_sticky_cookie_stays_out_of_shared_caches(control, has_cookie):
    async with local_proxy(raw_responder(OK + b"Cache-Control: %b\r\n\r\n" % control)) as local:
        local.announce("a", local.instances["a"].address, sticky=True)
        response = await local.exchange(GET + b"Connection: close\r\n\r\n")
    assert response.startswith(OK) and (b"Set-Cookie: kvstore-" in response) == has_cookie
