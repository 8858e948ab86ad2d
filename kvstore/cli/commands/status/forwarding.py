"""Forwards the requests and WebSockets of `kvctl console` to a member, with kvctl's client certificate."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

import aiohttp
from aiohttp import web

from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Settings
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.tls import Tls

_FORWARDED = ("Authorization", "Content-Type", "Kvstore-Certificate-User")
"""The only headers that are passed on, so that the session's secrets do not reach the member."""


class Forwarder:
    """Uses one endpoint until a request to it fails, and then the next one. The page decides whether to retry."""

    def __init__(self, settings: Settings) -> None:
        """Raises CommandFailed for an invalid endpoint or certificate file."""
        tls = settings.tls()
        try:
            self._endpoints = list(parse_endpoints(settings.endpoints))
            context = (tls or Tls()).context()
        except ValueError as error:
            raise CommandFailed(str(error)) from None
        if not self._endpoints or any(endpoint.target.startswith("unix:") for endpoint in self._endpoints):
            raise CommandFailed("the console needs endpoints of the form HOST:PORT")
        context.set_alpn_protocols(["http/1.1"])
        self._has_tls = tls is not None
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=context, limit=0),
            timeout=aiohttp.ClientTimeout(connect=settings.dial_timeout_s),
        )

    async def __aenter__(self) -> Forwarder:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def forward(self, request: web.Request, path: str) -> web.StreamResponse:
        endpoint = self._endpoints[0]
        is_secure = self._has_tls if endpoint.secure is None else endpoint.secure
        url = f"{'https' if is_secure else 'http'}://{endpoint.target}{path}"
        options: dict[str, Any] = {"headers": _forwarded(request.headers)}
        if is_secure:
            # A certificate identifies the user only for the member's own pages. ConsoleServer has checked the origin.
            options["headers"] |= {"Host": endpoint.target, "Origin": f"https://{endpoint.target}"}
            options["server_hostname"] = endpoint.domain or None
        try:
            if request.headers.get("Upgrade", "").lower() == "websocket":
                return await self._relay(request, url, options)
            options["data"] = await request.read()
            async with self._session.request(request.method, url, allow_redirects=False, **options) as reply:
                return web.Response(
                    status=reply.status, body=await reply.read(), headers=_forwarded(reply.headers)
                )
        except (aiohttp.ClientError, OSError, asyncio.CancelledError) as error:
            # The page cancels its requests to a member that hangs.
            if self._endpoints[0] is endpoint:
                self._endpoints.append(self._endpoints.pop(0))
            if isinstance(error, asyncio.CancelledError):
                raise
            raise web.HTTPBadGateway(text=f"cannot reach {endpoint.name}: {error}\n") from None

    async def _relay(self, request: web.Request, url: str, options: dict[str, Any]) -> web.StreamResponse:
        # After a login with a password, the subprotocols carry the token.
        protocols = request.headers.get("Sec-WebSocket-Protocol", "").replace(",", " ").split()
        async with self._session.ws_connect(url, protocols=protocols, max_msg_size=0, **options) as member:
            browser = web.WebSocketResponse(protocols=("Bearer",))
            await browser.prepare(request)
            await asyncio.gather(_copy(browser, member), _copy(member, browser))
        return browser


def _forwarded(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: headers[name] for name in _FORWARDED if name in headers}


async def _copy(
    source: web.WebSocketResponse | aiohttp.ClientWebSocketResponse,
    target: web.WebSocketResponse | aiohttp.ClientWebSocketResponse,
) -> None:
    with contextlib.suppress(ConnectionError):
        async for message in source:
            if message.type is aiohttp.WSMsgType.TEXT:
                await target.send_str(message.data)
    await target.close()
