"""The HTTP server of `kvctl console`, which serves only the browser that has opened the login link.

A session has two secrets: a path prefix, and a cookie for that path. A cookie alone would also be sent to servers on
other ports of localhost. A path alone would be disclosed by the address bar and the browser's history.
"""

import asyncio
import re
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from kvstore.member.console.assets import CONTENT_TYPES, FILES, policy

IDLE_S = 300.0
"""The seconds without a request after which the server exits, because `docker exec` outlives a lost SSH connection. An
open page sends a request at least once per minute, even in the background."""
BODY_BYTES_MAX = 16 * 2**20
COOKIE = "kvstore-console"
_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d+)?")  # A tunnel may begin at any port.
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": policy([]),
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class ConsoleServer:
    """Serves the console's files and the report itself, so that both are available while the member is down. `forward`
    handles the other requests, and receives the path without the session's prefix."""

    def __init__(
        self,
        read_report: Callable[[], Awaitable[dict[str, Any]]],
        forward: Callable[[web.Request, str], Awaitable[web.StreamResponse]],
    ) -> None:
        self._read_report, self._forward = read_report, forward
        self.login_path = f"/login/{secrets.token_hex(16)}"
        self._prefix, self._cookie = secrets.token_hex(16), secrets.token_hex(16)
        self._is_logged_in = False
        self._used_at = time.monotonic()
        self._files = {
            f"console/{file.name}": file for file in FILES.iterdir() if file.suffix in CONTENT_TYPES
        }

    async def serve_until_idle(self, listener: socket.socket, idle_s: float = IDLE_S) -> None:
        application = web.Application(client_max_size=BODY_BYTES_MAX)
        application.router.add_route("*", "/{path:.*}", self._handle)
        application.on_response_prepare.append(_add_headers)
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        try:
            await web.SockSite(runner, listener).start()
            while (left_s := self._used_at + idle_s - time.monotonic()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(left_s)
        finally:
            await runner.cleanup()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        host = request.headers.get("Host", "")
        if not _LOOPBACK.fullmatch(host) or request.headers.get("Origin") not in (None, f"http://{host}"):
            raise web.HTTPForbidden(
                text="The console accepts only its own pages, at 127.0.0.1 or localhost.\n"
            )
        if request.method == "GET" and not self._is_logged_in and _matches(request.path, self.login_path):
            self._is_logged_in = True
            response = web.Response(status=303, headers={"Location": f"/{self._prefix}/console"})
            response.set_cookie(COOKIE, self._cookie, path=f"/{self._prefix}/", httponly=True, samesite="Lax")
            return response
        prefix, _, path = request.path[1:].partition("/")
        if not (_matches(prefix, self._prefix) and _matches(request.cookies.get(COOKIE, ""), self._cookie)):
            raise web.HTTPForbidden(
                text="A login link works once. Restart `kvctl console` to get a new link.\n"
            )
        self._used_at = time.monotonic()
        if path == "console":
            page = (FILES / "index.html").read_text("utf-8").replace("<body>", "<body data-status>")
            return web.Response(text=page, content_type="text/html")
        if file := self._files.get(path):
            return web.Response(body=file.read_bytes(), headers={"Content-Type": CONTENT_TYPES[file.suffix]})
        if path == "status":
            return web.json_response(await self._read_report())
        return await self._forward(request, f"/{path}")


def _matches(given: str, secret: str) -> bool:
    return given.isascii() and secrets.compare_digest(given, secret)


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
