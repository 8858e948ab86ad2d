"""Requests from chosen loopback addresses, and the logins that the tests of private sites share."""

import asyncio
import base64
import contextlib

from aiohttp import web

from kvstore.catalog.access import password_entry

OFFICE, OUTSIDE, BALANCER = "127.1.0.5", "127.2.0.9", "127.1.0.200"
OFFICE_NETWORK = "127.1.0.0/16"  # It contains the load balancer too.
TEAM, GUEST = "team:5f0c", "guest:9c1d"
ENTRIES = {login: password_entry(login.encode()) for login in (TEAM, GUEST)}


def request(host="app.example", path="/", login="", **headers):
    """Returns a GET request that closes its connection. Underscores in the names of `headers` stand for hyphens."""
    if login:
        headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
    lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{lines}Connection: close\r\n\r\n".encode()


async def visit(address, source, data):
    """Sends the bytes from `source`, and returns the status and the body, or 0 if there is no response."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), local_addr=(source, 0))
    with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
        writer.write(data)
        if response := await asyncio.wait_for(reader.read(), 10):
            return int(response.split()[1]), response.partition(b"\r\n\r\n")[2].decode()
    return 0, ""


async def show_forwarding(incoming):
    """Responds with the forwarding headers that an application would read."""
    names = ("X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP", "Authorization")
    return web.Response(text=" ".join(incoming.headers[name] for name in names if name in incoming.headers))
